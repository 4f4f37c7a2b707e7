//! Checks that programs written against the releases still compile.
//!
//! The modules import every exported item by its released path, call every function with its released signature, and
//! match every public struct and enum, except as `grown.txt` says. The types that are generated from the `.proto`
//! files are checked through their descriptors in `cli/tests/it/compatibility.rs`.
#![cfg(not(without_compat))]
#![allow(unused, mismatched_lifetime_syntaxes, non_shorthand_field_patterns, clippy::all)]

// The releases were built with an earlier version than the workspace is.
extern crate released_nix as nix;

#[rustfmt::skip]
mod v0_1_0;
#[rustfmt::skip]
mod v0_2_0;
#[rustfmt::skip]
mod v0_3_0;
#[rustfmt::skip]
mod v0_4_0;
#[rustfmt::skip]
mod v0_5_0;

use fairlead_server::dns::answer::{Query, answer};
use fairlead_server::dns::zone::Zone;
use fairlead_server::machine::State;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

// A private field can take these traits away from a released type.
const _: fn() = || {
    fn is_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    is_unwind_safe::<fairlead_jepsen::workload::RunContext>();
};

#[test]
fn released_dns_api_answers_from_a_state() {
    let zone = Zone::new("cluster.local", 5).unwrap();
    let code = |name: &str| {
        let query = Query { name: name.parse().unwrap(), kind: RecordType::TXT, turn: 0, server: None };
        answer(&zone, &State::default(), &query).code
    };
    assert_eq!(code("dns-version.cluster.local."), ResponseCode::NoError);
    assert_eq!(code("web.default.svc.cluster.local."), ResponseCode::NXDomain);
}
