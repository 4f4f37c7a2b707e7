//! Integration tests of the `fairlead` binary. They are modules of one test binary, which is linked once.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::too_many_lines,
    reason = "tests fail by panicking, and each covers one whole scenario"
)]

mod address_pools;
mod agent_failover;
mod applications;
mod backup_contents;
mod certificates;
mod check;
mod cleanup;
mod client;
mod clocks;
mod common;
mod compatibility;
mod config_import;
mod conformance;
mod connectivity;
mod containers;
mod credential_ends;
mod deployments;
mod dev;
mod diagnose;
mod differential;
mod distance;
mod drain;
mod everyday_commands;
mod host_removal;
mod host_reports;
mod hung_disk;
mod kube;
mod kube_rs;
mod kubectl;
mod kubernetes_service;
mod large_services;
mod limits;
mod maintenance;
mod member_recovery;
mod members;
mod membership_changes;
mod metrics;
mod mock;
mod name_resolution;
mod node_copies;
mod node_dns;
mod node_outages;
mod notifications;
mod observability;
mod open_files;
mod otlp_tracing;
mod overload;
mod own_node;
mod python;
mod quick_start;
mod records;
mod safe_commands;
mod saved_files;
mod secrets;
mod secure;
mod servers;
mod slices;
mod slow_links;
mod snapshot;
mod stale_reads;
mod standard_grpc;
mod status;
mod tokens;
mod trace;
mod users;
mod workloads;
