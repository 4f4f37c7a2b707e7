//! Paths and names of earlier releases that have changed since, kept for programs written against them.
//!
//! The modules below mirror the released module tree, and the real modules re-export them as hidden items. Do not use
//! them in this workspace. `jepsen/tests/released_api` checks that nothing is missing.
#![allow(missing_docs, clippy::all)]

mod methods;

pub use crate::{BUILTIN_NAMESPACES as STANDING_NAMESPACES, StoredObject as Held, is_stored_decoded as is_kept_whole};

pub mod access {
    pub use crate::access::{
        AUTHORITY_PREFIX as AUTHORITIES, BINDING_PREFIX as BINDINGS, JOIN_TOKEN_PREFIX as TOKENS,
        MAX_RECORDS_PER_KIND as MOST, USER_TOKEN_PREFIX as USER_TOKENS,
    };
}

pub mod allocate {
    pub use crate::allocate::{AddressError as Refused, AddressPool as Addresses};
}

pub mod ranges {
    pub use crate::ranges::ParseCidrsError as BadCidrs;
}

pub mod slices {
    pub use crate::slices::{merge_manual_write as written, own_endpoints as own, with_slice_endpoints as joined};
}

pub mod version {
    pub use crate::version::{common_version as common, required_version as needed};
}

pub fn is_headless(spec: &fairlead_proto::v1::ServiceSpec) -> bool {
    spec.is_headless()
}
