//! Watch support: the history of recent changes, the Kubernetes Events generated from it, and the streams that deliver
//! changes to watchers.

mod dense;
pub mod happened;
pub mod history;
pub mod stream;
