//! Tests systemd units as workloads, using a private D-Bus daemon and a mock systemd.

use fairlead_agent::workload::Reading;
use fairlead_agent::workload::desired::{Found, State};
use fairlead_agent::workload::systemd::Bus;
use fairlead_agent::workload::units::run;
use fairlead_testkit::bus::{Daemon, Fact, Facts, MANAGER, ROOT, Systemd, path};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// Receives the readings that the workload source produces.
struct Readings(mpsc::Receiver<Reading>);

impl Readings {
    async fn until<T>(&mut self, what: &str, mut wanted: impl FnMut(&Result<Found, String>) -> Option<T>) -> T {
        let mut last = Err("no reading received".to_owned());
        let waited = async {
            loop {
                last = self.0.recv().await.unwrap().found;
                if let Some(answer) = wanted(&last) {
                    return answer;
                }
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(20), waited).await;
        waited.unwrap_or_else(|_| panic!("timed out waiting for {what}; last reading: {last:?}"))
    }

    async fn state(&mut self, unit: &str, state: State) -> String {
        self.until(&format!("{unit} {state:?}"), |found| {
            let found = found.as_ref().ok()?;
            found.workloads.iter().find(|one| one.origin == unit && one.state == state).map(|one| one.run.clone())
        })
        .await
    }
}

#[tokio::test]
async fn follows_unit_states_and_reports_lost_bus() {
    let mut daemon = Daemon::start();
    let file = |name: &str, text: &str| {
        let path = daemon.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let web = file("web.service", "[Unit]\n[Service]\nExecStart=/bin/web\n[X-Fairlead]\nPort=http=8080\n");
    let dropin = file("10.conf", "[X-Fairlead]\nLabels=app=shop\nProbe=http:/up\n");
    let plain = file("plain.service", "[Service]\nExecStart=/bin/x\n");
    let wrong = file("wrong.service", "[X-Fairlead]\nPrt=1\n");
    let fact = |files: &[&PathBuf]| Fact {
        active: "active".into(),
        invocation: 1,
        files: files.iter().map(|path| (*path).clone()).collect(),
        user: "www".into(),
    };
    let facts: Facts = Arc::default();
    facts.lock().unwrap().extend([
        ("web.service".to_owned(), fact(&[&web, &dropin])),
        ("plain.service".to_owned(), fact(&[&plain])),
        ("wrong.service".to_owned(), fact(&[&wrong])),
    ]);
    let systemd = Systemd::start(&daemon, facts.clone()).await;
    let (named, names) = watch::channel(BTreeSet::new());
    let (sender, receiver) = mpsc::channel(16);
    let running = tokio::spawn(run(Bus::At(daemon.address()), names, sender));
    let mut readings = Readings(receiver);

    let found = readings.until("a reading", |found| found.clone().ok()).await;
    assert_eq!(found.workloads.len(), 1, "{found:?}");
    let workload = &found.workloads[0];
    let (metadata, spec) = (workload.form.pod.metadata.clone().unwrap(), workload.form.pod.spec.clone().unwrap());
    assert_eq!((metadata.name.as_str(), metadata.labels["app"].as_str()), ("web", "shop"));
    assert_eq!((spec.termination_grace_period_seconds, workload.form.user.as_deref()), (Some(8), Some("www")));
    assert_eq!(workload.run, "01".repeat(16));
    assert_eq!(found.alive.as_ref().map(BTreeSet::len), Some(3), "every running unit must be listed as alive");
    assert!(found.problems[0].1.contains("Prt is not known") && found.unknown.contains("wrong.service"));
    assert_eq!(found.units["plain.service"].details, None, "details must be read only for referenced units");

    // A restart. Each state change arrives as a signal, long before the next full reading.
    let begun = Instant::now();
    systemd.change("web.service", |fact| fact.active = "deactivating".into()).await;
    readings.state("web.service", State::Stopping).await;
    println!("observed the deactivating state after {:?}", begun.elapsed());
    systemd.change("web.service", |fact| fact.active = "inactive".into()).await;
    readings.state("web.service", State::Stopped).await;
    systemd.change("web.service", |fact| (fact.active, fact.invocation) = ("active".into(), 2)).await;
    assert_eq!(
        readings.state("web.service", State::Running(None)).await,
        "02".repeat(16),
        "a restart must change the run ID"
    );
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());

    // A manifest references units, a new unit appears, and a unit file changes.
    named.send_replace(["plain.service", "typo.service"].map(str::to_owned).into());
    let (user, missing) = readings
        .until("unit details and a problem for the missing unit", |found| {
            let found = found.as_ref().ok()?;
            let (_, missing) = found.problems.iter().find(|(unit, _)| unit == "typo.service")?;
            Some((found.units.get("plain.service")?.details.clone()?.user, missing.clone()))
        })
        .await;
    assert!(user == "www" && missing.contains("there is none"), "{user}: {missing}");
    let new = fact(&[&web]);
    systemd.change("web@2.service", |fact| *fact = new).await;
    readings.state("web@2.service", State::Running(None)).await;
    std::fs::write(&wrong, "[X-Fairlead]\nPort=1\n").unwrap();
    systemd.signal(ROOT, (MANAGER, "Reloading"), &(false,)).await;
    readings.state("wrong.service", State::Running(None)).await;
    // A unit that systemd unloads is no longer listed.
    facts.lock().unwrap().remove("web@2.service");
    systemd.signal(ROOT, (MANAGER, "UnitRemoved"), &("web@2.service", path("web@2.service"))).await;
    let gone = |found: &Result<Found, String>| {
        let found = found.as_ref().ok()?;
        (!found.alive.as_ref()?.contains("web@2.service")).then_some(())
    };
    readings.until("the unit's removal", gone).await;

    // Readings fail while the bus is down, and recover when it returns.
    daemon.stop();
    readings.until("an error about the missing bus", |found| found.as_ref().err().cloned()).await;
    facts.lock().unwrap().get_mut("web.service").unwrap().active = "failed".into();
    daemon.start_again();
    let _systemd = Systemd::start(&daemon, facts).await;
    readings.state("web.service", State::Stopped).await;
    drop(readings);
    tokio::time::timeout(Duration::from_secs(10), running).await.unwrap().unwrap();
}
