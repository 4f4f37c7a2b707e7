//! Paths and names of earlier releases that have changed since, kept for programs written against them.
//!
//! The modules below mirror the released module tree, and the real modules re-export them as hidden items. Do not use
//! them in this workspace. `jepsen/tests/released_api` checks that nothing is missing.
#![allow(missing_docs, clippy::all)]

mod methods;

pub mod checker {

    pub mod append {
        pub use crate::checker::append::check_lists as lists;
    }

    pub mod generate {
        pub use crate::checker::generate::HistoryConfig as Shape;
    }

    pub mod set {
        pub use crate::checker::set::check_set as set;
    }

    pub mod snapshots {
        pub use crate::checker::snapshots::check_snapshots as snapshots;
    }

    pub mod wgl {
        pub use crate::checker::wgl::{check_registers as registers, check_registers_with_budget as registers_within};
    }

    pub mod witness {
        pub use crate::checker::witness::check_revision_order as registers;
    }
}

pub mod client {
    pub use crate::client::{
        CALL_TIMEOUT as PATIENCE, CallError as Failed, VALUE_ANNOTATION as VALUE, list_values as list_of,
        register_value as value_of,
    };
    pub fn service((namespace, name): (&str, &str), value: &str, headless: bool) -> fairlead_proto::v1::Service {
        crate::client::build_service(namespace, name, value, headless)
    }
}

pub mod cluster {
    pub use crate::cluster::{GRPC_PORT as GRPC, HTTPS_PORT as HTTPS, PEER_PORT as PEER, unmount_all as sweep};
    pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
        fairlead_proto::lock::MutexExt::locked(mutex)
    }
}

pub mod disk {
    pub use crate::disk::FS_NAME as NAME;
}

pub mod hosts {
    pub use crate::hosts::delete_all_namespaces as sweep;
}

pub mod nemesis {
    pub use crate::nemesis::{
        FaultRecord as Happened, HealAction as Cure, InstalledFault as Installed, PlannedFault as Planned,
        generate_schedule as schedule,
    };

    pub mod disk {
        pub use crate::nemesis::disk::{delete_data as clear, free_disk_space as make_room};
    }

    pub mod network {
        pub use crate::nemesis::network::NetworkFault as Cut;
    }

    pub mod process {
        pub use crate::nemesis::process::{cli_output as ask, run_cli as command};
    }
}

pub mod run {
    pub use crate::history::count_outcomes as counts;
    pub use crate::scenario::Plan;
}

pub mod scenario {
    pub use crate::scenario::find_scenario as named;
}

pub mod validate {

    pub mod addresses {
        pub use crate::cluster::{NODE_PORTS, SERVICE_CIDR};
        pub use crate::validate::addresses::check_addresses as addresses;
    }

    pub mod leases {
        pub use crate::validate::leases::check_leases as leases;
    }

    pub mod names {
        pub use crate::validate::dns::check_dns as names;
    }

    pub mod watches {
        pub use crate::validate::watches::check_watches as watches;
    }
}

pub mod workload {
    pub use crate::workload::{RunContext as Stage, Worker as Actor};

    pub mod allocate {
        pub use crate::workload::allocate::{NAMESPACE as SPACE, run_client as client};
    }

    pub mod dataplane {
        pub use crate::workload::dataplane::{ConnectionStats as Connections, stop_pod as end_pod};
        pub fn begin_pod(
            context: &std::sync::Arc<crate::workload::RunContext>,
            (agent, generation): (u8, u8),
        ) -> anyhow::Result<()> {
            crate::workload::dataplane::start_pod(context, agent, generation)
        }
        pub fn connect_on(context: &std::sync::Arc<crate::workload::RunContext>, (agent, vip): (u8, std::net::IpAddr)) {
            crate::workload::dataplane::spawn_client(context, agent, vip)
        }
    }

    pub mod kubectl {
        pub async fn client(
            context: std::sync::Arc<crate::workload::RunContext>,
            random: crate::random::Random,
            (number, program): (u8, std::path::PathBuf),
        ) {
            crate::workload::kubectl::run_client(context, random, number, program).await
        }
    }

    pub mod lease {
        pub use crate::workload::lease::{
            EndpointObservation as Sight, NodeOutage as Death, fail_and_recover_node as die,
        };
    }

    pub mod lists {
        pub use crate::workload::lists::{NAMESPACE as SPACE, run_client as client};
    }

    pub mod names {
        pub use crate::workload::dns::{
            DnsAnswer as Said, Lookup, NAMESPACE as SPACE, NameLifetime as Record, resolve as ask,
            resolve_all as ask_all, run_client as client,
        };
    }

    pub mod operator {
        pub use crate::workload::operator::run_operator as work;
    }

    pub mod registers {
        pub use crate::workload::registers::{NAMESPACE as SPACE, run_client as client};
    }

    pub mod set {
        pub use crate::workload::set::{NAMESPACE as SPACE, run_client as client};
    }

    pub mod watchers {
        pub use crate::workload::watchers::{WatchEvent as Event, WatchSession as Session, run_watcher as watcher};
    }
}
