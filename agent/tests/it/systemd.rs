//! Tests systemd units as workloads and the reason for a stop, using a private D-Bus daemon and a mock systemd.

use fairlead_agent::shutdown::{StopReason, ask_systemd};
use fairlead_agent::workload::ScanResult;
use fairlead_agent::workload::desired::{SourceSnapshot, WorkloadState};
use fairlead_agent::workload::systemd::Bus;
use fairlead_agent::workload::units::run;
use fairlead_testkit::bus::{Daemon, MANAGER, ROOT, SharedUnits, Systemd, UnitState, unit_path};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use zbus::zvariant::OwnedObjectPath;

/// Receives the workload source's readings, one [`ScanResult`] per scan.
struct ReadingStream(mpsc::Receiver<ScanResult>);

impl ReadingStream {
    async fn wait_for<T>(
        &mut self,
        description: &str,
        mut select: impl FnMut(&Result<SourceSnapshot, String>) -> Option<T>,
    ) -> T {
        let mut last = Err("no reading received".to_owned());
        let result = async {
            loop {
                last = self.0.recv().await.unwrap().found;
                if let Some(value) = select(&last) {
                    return value;
                }
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(20), result).await;
        result.unwrap_or_else(|_| panic!("timed out waiting for {description}; last reading: {last:?}"))
    }

    async fn wait_for_state(&mut self, unit: &str, state: WorkloadState) -> String {
        self.wait_for(&format!("{unit} {state:?}"), |found| {
            let found = found.as_ref().ok()?;
            found
                .workloads
                .iter()
                .find(|workload| workload.origin == unit && workload.state == state)
                .map(|workload| workload.run.clone())
        })
        .await
    }
}

#[tokio::test]
async fn follows_unit_states_and_reports_lost_bus() {
    let mut daemon = Daemon::start();
    let write_file = |name: &str, text: &str| {
        let path = daemon.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let web = write_file("web.service", "[Unit]\n[Service]\nExecStart=/bin/web\n[X-Fairlead]\nPort=http=8080\n");
    let dropin = write_file("10.conf", "[X-Fairlead]\nLabels=app=shop\nProbe=http:/up\n");
    let plain = write_file("plain.service", "[Service]\nExecStart=/bin/x\n");
    let invalid = write_file("wrong.service", "[X-Fairlead]\nPrt=1\n");
    let unit_state = |files: &[&PathBuf]| UnitState {
        active: "active".into(),
        invocation: 1,
        files: files.iter().map(|path| (*path).clone()).collect(),
        user: "www".into(),
    };
    let units: SharedUnits = Arc::default();
    units.lock().unwrap().extend([
        ("web.service".to_owned(), unit_state(&[&web, &dropin])),
        ("plain.service".to_owned(), unit_state(&[&plain])),
        ("wrong.service".to_owned(), unit_state(&[&invalid])),
    ]);
    let systemd = Systemd::start(&daemon, units.clone()).await;
    let (names_sender, names) = watch::channel(BTreeSet::new());
    let (sender, receiver) = mpsc::channel(16);
    let follower = tokio::spawn(run(Bus::At(daemon.address()), names, sender));
    let mut readings = ReadingStream(receiver);

    let found = readings.wait_for("a reading", |found| found.clone().ok()).await;
    assert_eq!(found.workloads.len(), 1, "{found:?}");
    let workload = &found.workloads[0];
    let (metadata, spec) = (workload.form.pod.metadata.clone().unwrap(), workload.form.pod.spec.clone().unwrap());
    assert_eq!((metadata.name.as_str(), metadata.labels["app"].as_str()), ("web", "shop"));
    assert_eq!((spec.termination_grace_period_seconds, workload.form.user.as_deref()), (Some(8), Some("www")));
    assert_eq!(workload.run, "01".repeat(16));
    assert_eq!(found.alive.as_ref().map(BTreeSet::len), Some(3), "every running unit must be listed as alive");
    assert!(found.problems[0].1.contains("Prt is not a known key") && found.unknown.contains("wrong.service"));
    assert_eq!(found.units["plain.service"].details, None, "details must be read only for referenced units");

    // A restart. Each state change arrives as a signal, long before the next full reading.
    let started = Instant::now();
    systemd.update_unit("web.service", |unit_state| unit_state.active = "deactivating".into()).await;
    readings.wait_for_state("web.service", WorkloadState::Stopping).await;
    println!("observed the deactivating state after {:?}", started.elapsed());
    systemd.update_unit("web.service", |unit_state| unit_state.active = "inactive".into()).await;
    readings.wait_for_state("web.service", WorkloadState::Stopped).await;
    systemd
        .update_unit("web.service", |unit_state| (unit_state.active, unit_state.invocation) = ("active".into(), 2))
        .await;
    assert_eq!(
        readings.wait_for_state("web.service", WorkloadState::Running(None)).await,
        "02".repeat(16),
        "a restart must change the run ID"
    );
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());

    // A manifest references units, a new unit appears, and a unit file changes.
    names_sender.send_replace(["plain.service", "typo.service"].map(str::to_owned).into());
    let (user, missing) = readings
        .wait_for("unit details and a problem for the missing unit", |found| {
            let found = found.as_ref().ok()?;
            let (_, missing) = found.problems.iter().find(|(unit, _)| unit == "typo.service")?;
            Some((found.units.get("plain.service")?.details.clone()?.user, missing.clone()))
        })
        .await;
    assert!(user == "www" && missing.contains("it does not exist"), "{user}: {missing}");
    let instance = unit_state(&[&web]);
    systemd.update_unit("web@2.service", |unit_state| *unit_state = instance).await;
    readings.wait_for_state("web@2.service", WorkloadState::Running(None)).await;
    std::fs::write(&invalid, "[X-Fairlead]\nPort=1\n").unwrap();
    systemd.signal(ROOT, MANAGER, "Reloading", &(false,)).await;
    readings.wait_for_state("wrong.service", WorkloadState::Running(None)).await;
    // A unit that systemd unloads is no longer listed.
    units.lock().unwrap().remove("web@2.service");
    systemd.signal(ROOT, MANAGER, "UnitRemoved", &("web@2.service", unit_path("web@2.service"))).await;
    let is_removed = |found: &Result<SourceSnapshot, String>| {
        let found = found.as_ref().ok()?;
        (!found.alive.as_ref()?.contains("web@2.service")).then_some(())
    };
    readings.wait_for("the unit's removal", is_removed).await;

    // Readings fail while the bus is down, and recover when it returns.
    daemon.stop();
    readings.wait_for("an error about the missing bus", |found| found.as_ref().err().cloned()).await;
    units.lock().unwrap().get_mut("web.service").unwrap().active = "failed".into();
    daemon.restart();
    let _systemd = Systemd::start(&daemon, units).await;
    readings.wait_for_state("web.service", WorkloadState::Stopped).await;
    drop(readings);
    tokio::time::timeout(Duration::from_secs(10), follower).await.unwrap().unwrap();
}

#[tokio::test]
async fn unit_file_that_hangs_is_reported_and_delays_no_other_unit() {
    let daemon = Daemon::start();
    let [hung, web] = ["hung", "web"].map(|name| daemon.dir.path().join(name));
    nix::unistd::mkfifo(&hung, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::fs::write(&web, "[X-Fairlead]\nPort=8080\n").unwrap();
    let unit =
        |file: &PathBuf| UnitState { active: "active".into(), files: vec![file.clone()], ..UnitState::default() };
    let units: SharedUnits = Arc::default();
    units.lock().unwrap().extend([("hung.service".to_owned(), unit(&hung)), ("web.service".to_owned(), unit(&web))]);
    let systemd = Systemd::start(&daemon, units).await;
    let ((_names_sender, names), (sender, receiver)) = (watch::channel(BTreeSet::new()), mpsc::channel(16));
    tokio::spawn(run(Bus::At(daemon.address()), names, sender));
    let mut readings = ReadingStream(receiver);

    let found = readings.wait_for("a workload", |found| found.clone().ok().filter(|it| !it.workloads.is_empty())).await;
    assert!(found.unknown.contains("hung.service") && found.problems[0].1.contains("do not respond"), "{found:?}");
    systemd.update_unit("web.service", |unit| unit.active = "inactive".into()).await;
    readings.wait_for_state("web.service", WorkloadState::Stopped).await;

    let writer = std::fs::File::options().write(true).open(&hung).unwrap();
    std::fs::remove_file(&hung).unwrap();
    std::fs::copy(&web, &hung).unwrap();
    drop(writer);
    systemd.signal(ROOT, MANAGER, "Reloading", &(false,)).await;
    readings.wait_for_state("hung.service", WorkloadState::Running(None)).await;
}

const JOB_PATH: &str = "/org/freedesktop/systemd1/job/7";

struct SystemState(&'static str);

#[zbus::interface(name = "org.freedesktop.systemd1.Manager")]
impl SystemState {
    #[zbus(property)]
    fn system_state(&self) -> String {
        self.0.to_owned()
    }
}

struct OwnUnit {
    has_job: bool,
}

#[zbus::interface(name = "org.freedesktop.systemd1.Unit")]
impl OwnUnit {
    #[zbus(property)]
    fn job(&self) -> (u32, OwnedObjectPath) {
        let (id, path) = if self.has_job { (7, JOB_PATH) } else { (0, "/") };
        (id, OwnedObjectPath::try_from(path).unwrap())
    }
}

struct Job(&'static str);

#[zbus::interface(name = "org.freedesktop.systemd1.Job")]
impl Job {
    #[zbus(property)]
    fn job_type(&self) -> String {
        self.0.to_owned()
    }
}

/// Serves a mock systemd in `state`, with a job of this type for the caller's unit, until the result is dropped.
pub async fn serve_job(daemon: &Daemon, state: &'static str, job: Option<&'static str>) -> zbus::Connection {
    let builder = zbus::connection::Builder::address(daemon.address().as_str()).unwrap();
    let builder = builder.serve_at(ROOT, SystemState(state)).unwrap();
    let builder = builder.serve_at(unit_path("self"), OwnUnit { has_job: job.is_some() }).unwrap();
    let builder = builder.serve_at(JOB_PATH, Job(job.unwrap_or_default())).unwrap();
    builder.name("org.freedesktop.systemd1").unwrap().build().await.unwrap()
}

#[tokio::test]
async fn tells_shutdown_stop_and_restart_apart() {
    for (state, job, expected) in [
        ("stopping", Some("stop"), StopReason::HostShutdown),
        ("running", Some("stop"), StopReason::UnitStop),
        ("degraded", Some("restart"), StopReason::Other),
        ("running", None, StopReason::Other),
    ] {
        let daemon = Daemon::start();
        let _systemd = serve_job(&daemon, state, job).await;
        assert_eq!(ask_systemd(&Bus::At(daemon.address())).await, expected, "{state} {job:?}");
    }
}

#[tokio::test]
async fn missing_or_hanging_bus_counts_as_a_restart() {
    let mut daemon = Daemon::start();
    let bus = Bus::At(daemon.address());
    assert_eq!(ask_systemd(&bus).await, StopReason::Other, "systemd is not on the bus");
    daemon.stop();
    assert_eq!(ask_systemd(&bus).await, StopReason::Other, "there is no bus");
    // As dbus.socket does after dbus.service has stopped.
    let _listener = std::os::unix::net::UnixListener::bind(daemon.dir.path().join("bus")).unwrap();
    assert_eq!(ask_systemd(&bus).await, StopReason::Other, "the bus does not respond");
}
