//! Tests of the state machine, by topic.

mod access;
mod address_conflicts;
mod clock;
mod derivation_upgrade;
mod dual_stack;
mod endpoints;
mod expansion;
mod fallbacks;
mod hosts;
mod large_services;
mod last_resorts;
mod lifecycle;
mod node_addresses;
mod nodes;
mod outages;
mod outside_machines;
mod owners;
mod pod_network;
mod pools;
mod priorities;
mod quotas;
mod record_kinds;
mod requests;
mod services;
mod slices;
mod successors;
mod users;
mod workloads;

use super::*;
use crate::fixtures::*;
use fairlead_proto::internal::v1::{
    Command, Delete, ExpireNode, NodeUp, Put, ReportPods, ReportedPod, SetMachineVersion, put, rejection::Code,
};
use fairlead_proto::internal::v1::{Entry, InitCluster, StateRecord, command, state_record};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{
    Condition, Container, ContainerPort, Endpoints, IntOrString, Node, Object, ObjectReference, Pod, RequestId,
    Service, ServicePort, ServiceSpec, SliceEndpoint, SlicePort,
};
use fairlead_proto::v1::{Kind, ObjectMeta, WriteEffect};
use std::sync::Arc;
