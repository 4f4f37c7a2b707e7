//! Runs a test in a User-mode Linux guest, which has kernel features that the host may lack.
//!
//! The guest runs the same test of the same binary, with an environment variable that marks it as the guest. If
//! User-mode Linux is missing, the test fails and names the package to install.

use std::path::Path;
use std::process::{Command, Stdio};

const IN_GUEST_VAR: &str = "FAIRLEAD_TEST_INSIDE";

/// Runs `work` by re-executing the current test in a guest, for at most `timeout_seconds`.
pub fn run_in_guest(timeout_seconds: u32, work: impl FnOnce()) {
    if std::env::var_os(IN_GUEST_VAR).is_some() {
        return work();
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/vm/run.sh");
    let binary = std::env::current_exe().unwrap();
    let output = Command::new(&script)
        .args([
            "-m",
            "1500M",
            "-t",
            &timeout_seconds.to_string(),
            "-e",
            &format!("{IN_GUEST_VAR}=1"),
            "-e",
            "RUST_BACKTRACE=0",
            "--",
        ])
        .arg(&binary)
        .args(["--exact", &fairlead_testkit::current_test_name(), "--nocapture", "--test-threads=1"])
        .stdin(Stdio::null())
        .output()
        .unwrap_or_else(|error| panic!("{}: {error}", script.display()));
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "the test failed in the guest ({}):\n{stdout}\n{stderr}", output.status);
    assert!(stdout.contains("1 passed"), "the guest ran no test:\n{stdout}");
    print!("{stdout}");
}
