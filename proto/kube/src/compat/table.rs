//! The released list of tables, which programs match exhaustively, and the functions that take it.

use crate::accept::MetaVersion;
use crate::table::{self, IncludeObject, TableKind, TableOptions};
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Of {
    Namespace,
    Node,
    Pod,
    Service,
    Endpoints,
    Event,
    EndpointSlice,
    Lease,
    ServiceCidr,
    IpAddress,
}

impl From<Of> for TableKind {
    fn from(kind: Of) -> Self {
        match kind {
            Of::Namespace => Self::Namespace,
            Of::Node => Self::Node,
            Of::Pod => Self::Pod,
            Of::Service => Self::Service,
            Of::Endpoints => Self::Endpoints,
            Of::Event => Self::Event,
            Of::EndpointSlice => Self::EndpointSlice,
            Of::Lease => Self::Lease,
            Of::ServiceCidr => Self::ServiceCidr,
            Of::IpAddress => Self::IpAddress,
        }
    }
}

impl From<TableKind> for Of {
    /// A newer kind gets the table that the release used for an unknown kind.
    fn from(kind: TableKind) -> Self {
        match kind {
            TableKind::Node => Self::Node,
            TableKind::Pod => Self::Pod,
            TableKind::Service => Self::Service,
            TableKind::Endpoints => Self::Endpoints,
            TableKind::Event => Self::Event,
            TableKind::EndpointSlice => Self::EndpointSlice,
            TableKind::Lease => Self::Lease,
            TableKind::ServiceCidr => Self::ServiceCidr,
            TableKind::IpAddress => Self::IpAddress,
            _ => Self::Namespace,
        }
    }
}

pub fn columns(kind: Of) -> Value {
    table::column_definitions(kind.into())
}

pub fn table<'a>(kind: Of, objects: impl Iterator<Item = &'a Value>, options: TableOptions) -> Value {
    table::render_table(kind.into(), objects, options)
}

pub fn row(kind: Of, object: &Value, now: i64) -> Vec<Value> {
    table::row_cells(kind.into(), object, now)
}

pub fn full_row(kind: Of, object: &Value, (include, version, now): (IncludeObject, MetaVersion, i64)) -> Value {
    table::render_row(kind.into(), object, include, version, now)
}
