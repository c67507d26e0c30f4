//! All mutants of a file in one source, each behind a switch. Text is only inserted, so one mutant needs to know of no other.

use std::collections::HashMap;
use std::ops::Range;

use anyhow::{Context as _, Result, bail};
use proc_macro2::LineColumn;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{BinOp, Expr, Pat};

use crate::list::{Id, Mutant};

type Bytes = Range<usize>;

pub(crate) struct Woven {
    pub(crate) text: String,
    inserted: Vec<(Bytes, Id)>,
}

impl Woven {
    /// The mutant that has inserted this byte of the text.
    pub(crate) fn author(&self, byte: usize) -> Option<Id> {
        self.inserted.iter().find(|(bytes, _)| bytes.contains(&byte)).map(|(_, id)| *id)
    }
}

/// A part of the source, and what is inserted before and behind it.
struct Wrap(Bytes, String, String);

pub(crate) fn weave(source: &str, mutants: &[&Mutant]) -> Result<Woven> {
    let mut sites = Sites::default();
    sites.visit_file(&syn::parse_file(source)?);
    let mut all = Vec::new();
    for mutant in mutants {
        let wraps = wraps(source, &sites, mutant).with_context(|| mutant.name.clone())?;
        all.extend(wraps.into_iter().map(|wrap| (wrap, mutant)));
    }
    // Outer ones first. Around the same bytes: a function's body, then a side of a comparison, which changes the type.
    all.sort_by_key(|(Wrap(bytes, before, _), mutant)| {
        (usize::MAX - bytes.len(), mutant.genre != "FnValue", !before.starts_with("crate::mutant::"))
    });
    let closing = all.iter().rev().map(|(Wrap(bytes, _, behind), mutant)| (bytes.end, behind, mutant.id));
    let opening = all.iter().map(|(Wrap(bytes, before, _), mutant)| (bytes.start, before, mutant.id));
    let mut insertions: Vec<_> = closing.chain(opening).collect();
    insertions.sort_by_key(|(at, ..)| *at);

    let (mut text, mut inserted, mut copied) = (String::new(), Vec::new(), 0);
    for (at, insertion, id) in insertions {
        text += &source[copied..at];
        copied = at;
        inserted.push((text.len()..text.len() + insertion.len(), id));
        text += insertion;
    }
    Ok(Woven { text: text + &source[copied..], inserted })
}

fn wraps(source: &str, sites: &Sites, mutant: &Mutant) -> Result<Vec<Wrap>> {
    let Mutant { id, replacement, .. } = mutant;
    let [start, end] = mutant.span.map(|place| byte_at(source, place));
    let switch =
        format!("({{ static S: crate::mutant::Switch = crate::mutant::Switch::new(\"{id}\"); &S }})");
    let on = format!("{switch}.is_on()");
    let wrap = |bytes: &Bytes, before: &str, behind: &str| Wrap(bytes.clone(), before.into(), behind.into());
    let span = &(start..end);
    Ok(match (mutant.genre.as_str(), sites.0.get(&start)) {
        // An early return would have another type.
        ("FnValue", _) if mutant.returns.starts_with("-> impl Iterator") => {
            let other = format!("{on}.then(|| {replacement}).into_iter().flatten()");
            vec![wrap(span, "({", &format!("}}).filter(|_| !{on}).chain({other})"))]
        }
        ("FnValue", _) => vec![wrap(span, &format!("if {on} {{ return {replacement}; }} "), "")],
        ("MatchArmGuard", _) if replacement == "true" => vec![wrap(span, "(", &format!(" || {on})"))],
        ("MatchArmGuard", _) => vec![wrap(span, "((", &format!(") && !{on})"))],
        (_, Some(Site::Pattern(pattern))) => vec![wrap(pattern, "", &format!(" if !{on}"))],
        (_, Some(Site::Comparison(left, right))) => vec![
            wrap(left, &format!("crate::mutant::Left({switch}, |order| order {replacement} 0, &("), "))"),
            wrap(right, "crate::mutant::Right(&(", "))"),
        ],
        (_, Some(Site::Expression(whole))) => {
            let mutated = [&source[whole.start..start], replacement, &source[end..whole.end]].concat();
            vec![wrap(whole, &format!("(if !{on} {{ "), &format!(" }} else {{ {mutated} }})"))]
        }
        (_, Some(Site::NeededPattern(pattern))) => vec![wrap(pattern, "", " if compile_error!(\"needed\")")],
        (_, Some(Site::LetChain)) => vec![wrap(span, "", " compile_error!(\"`||` next to `let`\") &&")],
        (genre, None) => bail!("no switch is known for this {genre}"),
    })
}

fn byte_at(source: &str, place: LineColumn) -> usize {
    let line: usize = source.split_inclusive('\n').take(place.line - 1).map(str::len).sum();
    line + source[line..].chars().take(place.column).map(char::len_utf8).sum::<usize>()
}

/// What a switch is put around.
enum Site {
    /// It is written twice, once with the change.
    Expression(Bytes),
    Comparison(Bytes, Bytes),
    Pattern(Bytes),
    /// Without it the `match` is not exhaustive.
    NeededPattern(Bytes),
    LetChain,
}

/// By the first byte of what cargo-mutants replaces.
#[derive(Default)]
struct Sites(HashMap<usize, Site>);

impl Sites {
    /// Another operator can bind more or less tightly, so the site is the `whole` chain of operators.
    fn operators(&mut self, expr: &Expr, whole: Option<&Bytes>) {
        let Expr::Binary(binary) = expr else { return visit::visit_expr(self, expr) };
        let whole = whole.cloned().or_else(|| (!has_let(expr)).then(|| bytes(expr)));
        let (site, whole) = match binary.op {
            BinOp::Lt(_) | BinOp::Le(_) | BinOp::Gt(_) | BinOp::Ge(_) => {
                (Site::Comparison(bytes(&binary.left), bytes(&binary.right)), None)
            }
            _ => (whole.clone().map_or(Site::LetChain, Site::Expression), whole),
        };
        self.0.insert(bytes(&binary.op).start, site);
        self.operators(&binary.left, whole.as_ref());
        self.operators(&binary.right, whole.as_ref());
    }
}

impl Visit<'_> for Sites {
    fn visit_expr(&mut self, expr: &Expr) {
        self.operators(expr, None);
    }

    fn visit_expr_unary(&mut self, unary: &syn::ExprUnary) {
        self.0.insert(bytes(&unary.op).start, Site::Expression(bytes(unary)));
        visit::visit_expr_unary(self, unary);
    }

    fn visit_expr_struct(&mut self, literal: &syn::ExprStruct) {
        self.0.extend(
            literal.fields.iter().map(|field| (bytes(field).start, Site::Expression(bytes(literal)))),
        );
        visit::visit_expr_struct(self, literal);
    }

    fn visit_expr_match(&mut self, expr: &syn::ExprMatch) {
        let has_rest = expr.arms.last().is_some_and(|arm| matches!(arm.pat, Pat::Wild(_) | Pat::Ident(_)));
        let site = if has_rest { Site::Pattern } else { Site::NeededPattern };
        self.0.extend(expr.arms.iter().map(|arm| (bytes(arm).start, site(bytes(&arm.pat)))));
        self.0.extend(expr.arms.last().map(|arm| (bytes(arm).start, Site::NeededPattern(bytes(&arm.pat)))));
        visit::visit_expr_match(self, expr);
    }
}

fn has_let(expr: &Expr) -> bool {
    match expr {
        Expr::Binary(binary) => has_let(&binary.left) || has_let(&binary.right),
        _ => matches!(expr, Expr::Let(_)),
    }
}

fn bytes(code: &impl Spanned) -> Bytes {
    code.span().byte_range()
}
