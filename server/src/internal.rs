//! What only Fairlead's own crates need. It is not offered to other programs, and can change in any release.

pub use crate::sync::drained_pods::{drained_pods, set_drained_pods};
