//! The Cargo features and the API behind them. The functions only have to compile.
#![allow(dead_code, clippy::needless_pass_by_value)]

use std::error::Error;
use std::fmt::Debug;
use std::process::Command;

use lock_runtime::axum::FromProblem;
use lock_runtime::{LockError, LockManager, LockManagerBuilder, Problem, ScopeLayer, Scoped, Tls};

#[test]
fn every_feature_and_the_binary_still_exist() {
    let arguments = ["metadata", "--no-deps", "--offline", "--format-version=1"];
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .output()
        .unwrap();
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    let runtime = packages
        .iter()
        .find(|package| package["name"] == "lock-runtime")
        .unwrap();
    for feature in
        "actix axum cli metrics tls-native tls-rustls-aws-lc tls-rustls-ring tonic".split(' ')
    {
        assert!(
            runtime["features"][feature].is_array(),
            "the feature {feature} is missing"
        );
    }
    assert!(
        runtime["targets"]
            .as_array()
            .unwrap()
            .iter()
            .any(|target| target["name"] == "redis-lock")
    );
}

const _: () = {
    const fn is_plain_value<T: Clone + Debug + Send + Sync + Unpin + 'static>() {}
    is_plain_value::<Tls>();
    is_plain_value::<Problem>();
    is_plain_value::<ScopeLayer>();
    is_plain_value::<Scoped<()>>();
};

const _: fn() = lock_runtime::record_gauges;
const _: fn(&LockManager) -> ScopeLayer = LockManager::layer;

fn tls(
    builder: LockManagerBuilder,
    ca: impl Into<Vec<u8>>,
    pair: (impl Into<Vec<u8>>, impl Into<Vec<u8>>),
) {
    let _: Tls = Tls::default();
    let _: LockManagerBuilder = builder.tls(Tls::new().ca_pem(ca).client_pem(pair.0, pair.1));
}

fn problems(error: LockError) {
    let problem: Problem = Problem::from(error).name_key().done_is_ok();
    let _: (u16, Option<u64>) = (problem.status(), problem.retry_after());
    let _: &dyn Error = &problem;
}

struct CustomReply;

impl FromProblem for CustomReply {
    fn from_problem(_: Problem) -> Self {
        Self
    }
}

fn axum_api(error: LockError, problem: Problem, into: impl Into<Problem>, layer: ScopeLayer) {
    use axum::http::StatusCode;
    use axum::response::{IntoResponse, Response};
    use lock_runtime::axum::refuse;

    let _: Response = refuse(into);
    let _: StatusCode = refuse(error.clone());
    let _: (StatusCode, String) = refuse(error.clone());
    let _: (StatusCode, &'static str) = refuse(error.clone());
    let _: Result<u8, CustomReply> = refuse(error.clone());
    let _: [Response; 2] = [error.into_response(), problem.into_response()];
    let _: axum::Router = axum::Router::new().layer(layer);
}

fn actix_api(error: LockError, problem: Problem, into: impl Into<Problem>, layer: ScopeLayer) {
    let _: actix_web::HttpResponse = lock_runtime::actix::refuse(into);
    let _: [&dyn actix_web::ResponseError; 2] = [&error, &problem];
    let _ = actix_web::App::new().wrap(layer);
}

fn tonic_api(error: LockError, layer: ScopeLayer, routes: tonic::service::Routes) {
    let _: tonic::Status = error.into();
    let mut server = tonic::transport::Server::builder().layer(layer);
    drop(server.add_routes(routes).serve(([127, 0, 0, 1], 0).into()));
}
