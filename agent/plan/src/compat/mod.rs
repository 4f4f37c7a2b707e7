//! Paths and names of earlier releases that have changed since, kept for programs written against them.
//!
//! The modules below mirror the released module tree, and the real modules re-export them as hidden items. Do not use
//! them in this workspace. `jepsen/tests/released_api` checks that nothing is missing.
#![allow(missing_docs, clippy::all)]

mod methods;

pub use crate::{ChainNames as Names, DiffStyle as Style, KernelUpdate as Step};

pub mod closing {
    pub fn closed_endpoints(
        service: &fairlead_proto::view::ServiceView,
        facts: &crate::NodeFacts,
    ) -> crate::closing::ClosedEndpoints {
        crate::closing::closed_endpoints_with(service, facts, |_| true)
    }
}

pub mod compile {
    pub use crate::compile::{KernelUpdate as Step, ServiceAdjuster as Pace, node_zone as zone};
}

pub mod flows {
    pub use crate::flows::{
        FlowSelector as Flows, FrontendEndpoints as Behind, ReplySource as Answered, add_bindings as bind,
    };
    pub fn stale(
        old: &crate::flows::Bindings,
        new: &crate::flows::Bindings,
        (family, facts): (crate::Family, &crate::NodeFacts),
    ) -> Vec<crate::flows::FlowSelector> {
        crate::flows::stale_flows(old, new, family, facts)
    }
    pub fn strays(
        new: &crate::flows::Bindings,
        (family, facts): (crate::Family, &crate::NodeFacts),
    ) -> Vec<crate::flows::FlowSelector> {
        crate::flows::stray_flows(new, family, facts)
    }
}

pub mod iptables {
    pub use crate::iptables::{
        ChainNames as Names, FamilyTable as Space, SharedChain as Shared, SharedResources as Book,
        builtin_jumps as jumps, fixed_chains as fixed,
    };

    pub mod bindings {
        pub use crate::iptables::bindings::from_observed as observed;
    }

    pub mod diff {
        pub use crate::iptables::diff::{incremental_ops as step, stray_flow_ops as strays};
    }

    pub mod names {
        pub use crate::iptables::names::ChainNames as Names;
    }

    pub mod observed {
        pub use crate::iptables::observed::{ChainOwner as Owner, ObservedRule as Line};
    }

    pub mod parse {
        pub use crate::iptables::parse::{parse_rule as rule, parse_save as save};
    }

    pub mod rule {
        pub use crate::iptables::rule::{
            ConntrackStates as States, NetMatch as Net, sanitize_comment as comment, scaled_probability as share,
        };
    }
}

pub mod ipvs {
    pub use crate::ipvs::{
        FamilyState as Tables, IpvsState as Objects, SchedulerConfig as Balance, SharedResources as Book,
        VirtualServer as Server, VirtualServerId as Virtual,
    };

    pub mod book {
        pub use crate::ipvs::shared_resources::{
            MarkAllocator as Marks, PreviousState as Touched, SharedResources as Book, bindings, flow_frontend,
            route_source as source,
        };
        pub fn route(
            (set, element): (crate::ipvs::set::Set, crate::ipvs::set::Element),
            facts: &crate::NodeFacts,
        ) -> Option<ipnet::IpNet> {
            crate::ipvs::shared_resources::local_route(set, element, facts)
        }
    }

    pub mod chain {
        pub use crate::ipvs::chain::render_jump as jump;
    }

    pub mod diff {
        pub use crate::ipvs::diff::{desired_state as wanted, drain as idle, stray_flow_ops as strays};
    }

    pub mod op {
        pub fn server_ops(
            at: crate::ipvs::server::VirtualServerId,
            (old, new): (Option<&crate::ipvs::server::VirtualServer>, Option<&crate::ipvs::server::VirtualServer>),
            ops: &mut Vec<crate::ipvs::op::Op>,
        ) {
            crate::ipvs::op::diff_server(at, old, new, ops)
        }
    }

    pub mod rules {
        pub use crate::ipvs::rules::{ClientPolicy as Reach, FrontendKey as Key};
    }

    pub mod server {
        pub use crate::ipvs::server::{
            CONFIGURABLE_FLAGS as FLAGS, MAX_MARKS as MOST_MARKS, SchedulerConfig as Balance, VirtualServer as Server,
            VirtualServerId as Virtual, decode_mark as number, encode_mark as mark,
        };
    }
}

pub mod nftables {
    pub use crate::nftables::{PackedRules as Packed, SharedResources as Book};

    pub mod book {
        pub use crate::nftables::shared_resources::{
            FamilyResources as Page, ServiceChange as Step, SharedResources as Book, split_shared,
        };
    }

    pub mod diff {
        pub use crate::nftables::diff::{build_structure as build, stray_flow_ops as strays};
    }

    pub mod op {
        pub fn element(
            family: crate::Family,
            (set, key, data): (crate::nftables::set::Set, &crate::nftables::set::Bytes, &crate::nftables::set::Bytes),
        ) -> String {
            crate::nftables::op::render_element(family, set, key, data)
        }
    }

    pub mod pool {
        pub use crate::nftables::pool::{
            MAX_WEIGHTED_SLOTS as MOST_SHARES, maglev_table as maglev, reassign_slots as evolve,
            weighted_slots as shares,
        };
    }

    pub mod rules {
        pub use crate::nftables::rules::{PackedRules as Packed, PoolIdAllocator as Numbers};
    }

    pub mod set {
        pub use crate::nftables::set::MAX_CLASSES as MOST_CLASSES;
    }

    pub mod structure {
        pub use crate::nftables::structure::{
            MAX_AFFINITY_CLIENTS as MOST_CLIENTS, RequiredFeatures as Needs, affinity_map_names as client_maps,
            desired_structure as structure, feature_probe_ops as sample,
        };
    }
}

pub mod plane {
    pub use crate::plane::DiffStyle as Style;
}

pub mod ramp {
    pub use crate::slow_start::{STEPS, SlowStartTracker as Ramps};
}

pub mod release {
    pub use crate::release::ReleasedEndpoints as Releases;
}

pub mod service {
    pub use self::NodeTopology as Place;
    #[derive(Clone, Copy, Debug)]
    pub struct NodeTopology<'a> {
        pub node: &'a str,
        pub zone: &'a str,
    }
    pub fn ports(
        service: &fairlead_proto::view::ServiceView,
        facts: &crate::NodeFacts,
        (zone, family): (&str, crate::Family),
    ) -> Vec<crate::service::PortPlan> {
        crate::service::plan_ports(service, facts, zone, family)
    }
}

pub mod trace {
    pub use crate::trace::{
        PacketTrace as Traced, RuleLocation as At, TraceOutcome as End, TraceOutcomes as Ends,
        TraceRecorder as Journal, TraceStep as Step,
    };
}
