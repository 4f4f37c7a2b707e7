//! A write's way to the leader's log.
//!
//! `propose` submits an entry and reports its outcome. `forward` carries it from a follower to the leader, and `backlog`
//! holds it back while the links are busy.

pub(super) mod backlog;
pub(super) mod forward;
pub(super) mod propose;
