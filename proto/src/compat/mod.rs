//! Paths and names of earlier releases that have changed since, kept for programs written against them.
//!
//! The modules below mirror the released module tree, and the real modules re-export them as hidden items. Do not use
//! them in this workspace. `jepsen/tests/released_api` checks that nothing is missing.
#![allow(missing_docs, clippy::all)]

mod methods;

pub use crate::MAX_MESSAGE_BYTES as MAX_MESSAGE;

pub mod convert {
    pub use crate::convert::{
        validate_extra_fields_update as validate_kept, validate_new_pod_ips as validate_addressable,
    };

    pub mod needs {
        pub use crate::convert::needs::needs_cluster_ip as needs_address;
    }
}

#[cfg(feature = "rpc")]
pub mod enroll {
    pub use crate::enroll::enroll_node as node;
    pub use crate::error_chain::root_cause;
    pub async fn enroll_node_with_key(
        server: &str,
        token: &crate::token::JoinToken,
        name: &str,
        key: String,
        certificate_request: String,
    ) -> Result<crate::tls::Credentials, crate::enroll::EnrollError> {
        crate::enroll::enroll_node_again(server, token, name, (key, certificate_request), None).await
    }
    pub async fn server(
        server: &str,
        token: &crate::token::JoinToken,
        (name, alt_names): (&str, &[String]),
    ) -> Result<[crate::tls::Credentials; 2], crate::enroll::EnrollError> {
        crate::enroll::enroll_server(server, token, name, alt_names).await
    }
}

pub mod failpoint {
    pub use crate::failpoint::env_setting as setting;
}

pub mod manifest {
    pub use crate::manifest::{
        MAX_MANIFEST_BYTES as MAX_DOCUMENT, ParsedDocument as Noted, raw_documents as unopened,
        with_field_from as with_part_of,
    };
}

pub mod metric {
    pub use crate::metric::labelled_counter as counters;
}

pub mod model {
    pub use crate::model::DisplayValue as Shown;

    pub mod annotations {
        pub use crate::model::annotations::{MAX_SLOW_START_SECONDS as LONGEST_SLOW_START, MAX_WEIGHT as MOST_WEIGHT};
    }

    pub mod workload {
        pub use crate::model::workload::{
            ANNOTATION_KEYS as MARKS, MAX_ANNOTATION_BYTES as MAX_MARK, WorkloadAnnotations as Mark,
            filter_annotations as marks, rejection_reason as refusal,
        };
    }
}

#[cfg(feature = "rpc")]
pub mod simulation {
    pub use crate::simulation::{IoFuture as Opening, install as begin, is_enabled as is_on, spawn_blocking as aside};
}

#[cfg(feature = "rpc")]
pub mod tls {
    pub use crate::fs::{write_private, write_private_for};
    pub use crate::tls::{
        is_renewal_due as is_due, parse_certificates as certificates, parse_private_key as private_key,
        parse_root_store as roots, probe_tcp as knock,
    };
}

pub mod token {
    pub use crate::token::{ParseJoinTokenError as NoToken, ParseUserTokenError as NoUserToken};
}

#[cfg(feature = "rpc")]
pub mod trace {
    pub use crate::trace::{
        MAX_CONTEXTS_PER_DELTA as MOST, enable as switch_on, inject as carry, is_enabled as is_on,
        is_in_traced_call as is_within, sampled_context as sampled, with_remote_parent as child,
    };
    pub type Intercept = fn(tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status>;
    pub fn intercept(mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        crate::trace::inject(request.metadata_mut());
        Ok(request)
    }
}

pub mod view {
    pub use crate::view::{ViewChanges as Touched, shrink_map as tighten};
}
