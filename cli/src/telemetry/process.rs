//! The `process_*` metrics that Prometheus' client libraries export.
//!
//! They bypass the metrics recorder, whose counters are integers and would round the CPU time to whole seconds.

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage};
use nix::sys::time::TimeValLike as _;
use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Renders them in Prometheus' text format. One that cannot be read is left out.
pub(super) fn render(started_at: SystemTime) -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |field| Some(status_number(&status, field)? * 1_024);
    let start = started_at.duration_since(UNIX_EPOCH).ok().map(|time| time.as_secs());
    let open_files = std::fs::read_dir("/proc/self/fd").ok().map(Iterator::count);
    let max_files = getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft);
    let families = [
        family("process_cpu_seconds_total", "User and system CPU time, in seconds.", cpu_seconds()),
        family("process_resident_memory_bytes", "Resident memory size in bytes.", bytes("VmRSS:")),
        family("process_virtual_memory_bytes", "Virtual memory size in bytes.", bytes("VmSize:")),
        family("process_threads", "Number of threads.", status_number(&status, "Threads:")),
        family("process_open_fds", "Number of open file descriptors.", open_files),
        family("process_max_fds", "Maximum number of open file descriptors.", max_files),
        family("process_start_time_seconds", "Start time of the process as a Unix timestamp.", start),
    ];
    families.concat()
}

fn family(name: &str, help: &str, value: Option<impl Display>) -> String {
    let Some(value) = value else { return String::new() };
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n\n")
}

fn cpu_seconds() -> Option<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let microseconds = (usage.user_time() + usage.system_time()).num_microseconds();
    Some(Duration::from_micros(u64::try_from(microseconds).ok()?).as_secs_f64())
}

/// Returns the number in a line of `/proc/self/status`, such as `VmRSS: 1200 kB`.
fn status_number(status: &str, field: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(field))?;
    rest.split_whitespace().next()?.parse().ok()
}
