//! Renewals and extensions, which need a majority.

use super::*;

/// This includes a server whose grant arrives after the round is won, and one that has lost the
/// key.
#[tokio::test(start_paused = true)]
async fn extension_reaches_every_server() {
    for loses_data in [None, Some(0), Some(1), Some(2)] {
        let servers = servers(3, Behaviour::default());
        let quorum = quorum(&servers);
        let target = target();
        let _holder = holder(&quorum, &target).await;
        if let Some(server) = loses_data {
            sleep(Duration::from_millis(1)).await;
            servers[server].lose_data();
        }
        assert!(
            quorum
                .extend(&target, TTL * 9, &InDoubt::default())
                .await
                .unwrap()
        );
        sleep(TTL * 3).await;
        for server in &servers {
            assert!(
                server.check(&target).await.unwrap().held,
                "loses data: {loses_data:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn batched_renewals_are_counted_separately() {
    let (_, quorum, held) = scene("ccx");
    let replies = quorum.extend_all(&[&target(), &held], TTL).await.answers;
    std::assert_matches!(replies[..], [Ok(false), Ok(true)], "{replies:?}");
}

#[tokio::test(start_paused = true)]
async fn renewal_without_a_majority_reports_the_cause() {
    for (signs, kind) in rotations([
        ("cxx", StoreErrorKind::Connection),
        ("c-!", StoreErrorKind::Refused),
    ]) {
        let (_, quorum, target) = scene(&signs);
        let replies = quorum.extend_all(&[&target], TTL).await.answers;
        assert_eq!(replies[0].as_ref().unwrap_err().kind(), kind, "{signs}");
    }
}

/// A renewal that may still reach a majority can block other callers.
#[tokio::test(start_paused = true)]
async fn renewal_reports_whether_it_may_still_reach_a_majority() {
    for (twice, resent) in [
        (0..0, false),
        (0..1, true),
        (1..2, true),
        (2..3, true),
        (0..3, true),
    ] {
        let (servers, quorum, target) = scene("cccxx");
        for server in &servers[twice.clone()] {
            server.set_behaviour(Behaviour {
                executes_twice: true,
                ..Behaviour::default()
            });
        }
        assert_eq!(
            quorum.extend_all(&[&target], TTL).await.resent,
            resent,
            "{twice:?}"
        );
    }
}

/// Guarantee 4, guarantee 11.
#[tokio::test(start_paused = true)]
async fn failed_renewal_in_a_batch_is_not_a_vote() {
    let positions: [&[usize]; 6] = [&[0], &[1], &[2], &[0, 1], &[0, 2], &[1, 2]];
    for (signs, refused) in rotations(positions.map(|refused| ("cc-", refused))) {
        let (servers, quorum, held) = scene(&signs);
        lock(&servers[signs.find('c').unwrap()].behaviour).refused_renewals = refused;
        let replies = quorum.extend_all(&[&held; 3], TTL).await.answers;
        let found: Vec<_> = replies.into_iter().map(Result::ok).collect();
        let expected = [0, 1, 2].map(|index| (!refused.contains(&index)).then_some(true));
        assert_eq!(found, expected, "{signs}, {refused:?}");
    }
}
