//! The set-up scripts, run in a temporary checkout against a conda channel on loopback.

use fairlead_testkit::free_port;
use serde_json::json;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const PACKAGE: &str = "rocksdb-9.9.9-0.tar.bz2";
const PLATFORM: &str = if cfg!(target_arch = "aarch64") { "linux-aarch64" } else { "linux-64" };

/// A checkout that requires RocksDB 9.9.9, with a cached source build and a conda channel that offers the package.
struct Checkout {
    dir: TempDir,
    channel: String,
    server: Child,
}

fn run_checked(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

impl Checkout {
    fn new() -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        let mut server = Command::new("python3");
        server.args(["-m", "http.server", "--bind", "127.0.0.1", &port.to_string()]).current_dir(&dir);
        let server = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let checkout = Self { dir, channel: format!("http://127.0.0.1:{port}/channel"), server };

        checkout.write("Cargo.lock", "name = \"librocksdb-sys\"\nversion = \"0.1.0+9.9.9\"\n");
        let scripts = crate::root().join("deploy/build");
        fs::create_dir_all(checkout.path("deploy")).unwrap();
        run_checked(Command::new("cp").arg("-r").arg(&scripts).arg(checkout.path("deploy")));
        // The real cache's conda client, so that it is downloaded only once.
        let client = PathBuf::from(run_checked(Command::new(scripts.join("venv.sh")).arg("conda-client")));
        fs::create_dir_all(checkout.path("cache")).unwrap();
        symlink(client.ancestors().nth(2).unwrap(), checkout.path("cache/conda-client")).unwrap();
        checkout.write(&format!("{}/librocksdb.a", run_checked(checkout.rocksdb_sh().arg("print-dir"))), "");

        let sha256 = checkout.publish_package("genuine");
        let record = json!({"name": "rocksdb", "version": "9.9.9", "build": "0", "build_number": 0, "sha256": sha256});
        let index = json!({"info": {"subdir": PLATFORM}, "packages": {PACKAGE: record}});
        checkout.write(&format!("channel/{PLATFORM}/repodata.json"), &index.to_string());
        checkout.write("channel/noarch/repodata.json", r#"{"info": {"subdir": "noarch"}, "packages": {}}"#);
        checkout.pin(&sha256);
        let deadline = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            assert!(Instant::now() < deadline, "the channel's server did not start");
            std::thread::sleep(Duration::from_millis(20));
        }
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, content: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    fn pin(&self, sha256: &str) {
        self.write("deploy/build/conda/rocksdb-9.9.9.txt", &format!("{PLATFORM} rocksdb 9.9.9 0 {sha256}\n"));
    }

    /// Puts a package with this library into the channel, and returns its checksum.
    fn publish_package(&self, library: &str) -> String {
        self.write("package/lib/librocksdb.so", library);
        self.write("package/info/files", "lib/librocksdb.so\n");
        self.write("package/info/index.json", r#"{"name":"rocksdb","version":"9.9.9","build":"0","build_number":0}"#);
        let file = self.path(&format!("channel/{PLATFORM}/{PACKAGE}"));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let mut pack = Command::new("python3");
        run_checked(
            pack.args(["-m", "tarfile", "-c"]).arg(&file).args(["info", "lib"]).current_dir(self.path("package")),
        );
        run_checked(Command::new("sha256sum").arg(file))[..64].to_owned()
    }

    fn rocksdb_sh(&self) -> Command {
        let mut command = Command::new(self.path("deploy/build/rocksdb.sh"));
        command.env("FAIRLEAD_CACHE", self.path("cache")).env("FAIRLEAD_CONDA_CHANNEL", &self.channel);
        command.env("NO_PROXY", "127.0.0.1");
        for name in ["FAIRLEAD_ROCKSDB", "RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS"] {
            command.env_remove(name);
        }
        command
    }

    /// Checks that the command gives the reason, installs nothing and selects the source build.
    #[track_caller]
    fn assert_falls_back(&self, command: &mut Command, reason: &str) {
        let output = command.output().unwrap();
        let messages = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{messages}");
        assert!(messages.contains(reason) && messages.contains("using the source build"), "{messages}");
        assert!(!messages.contains("Traceback"), "{messages}");
        let config = fs::read_to_string(self.path(".cargo/config.toml")).unwrap();
        assert!(config.contains("ROCKSDB_STATIC") && !config.contains("rpath"), "{config}");
        assert!(!self.path("cache/conda/rocksdb-9.9.9").exists());
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

#[test]
fn development_uses_prebuilt_library_and_release_uses_source_build() {
    let checkout = Checkout::new();
    run_checked(&mut checkout.rocksdb_sh());
    let lib = checkout.path("cache/conda/rocksdb-9.9.9/lib");
    assert_eq!(fs::read_to_string(lib.join("librocksdb.so")).unwrap(), "genuine");
    fs::remove_dir_all(checkout.path("channel")).unwrap();
    run_checked(&mut checkout.rocksdb_sh());
    let config = fs::read_to_string(checkout.path(".cargo/config.toml")).unwrap();
    assert!(config.contains(&format!("-rpath,{}", lib.display())), "the second run needs no channel: {config}");

    let source = run_checked(checkout.rocksdb_sh().arg("print-dir"));
    let print = ["source", "printenv", "ROCKSDB_LIB_DIR", "ROCKSDB_STATIC", "RUSTFLAGS"];
    assert_eq!(run_checked(checkout.rocksdb_sh().args(print)), format!("{source}\n1"));
}

#[test]
fn falls_back_to_source_build_on_pin_mismatch() {
    let checkout = Checkout::new();
    checkout.pin(&"0".repeat(64));
    checkout.assert_falls_back(&mut checkout.rocksdb_sh(), "wrong checksum for rocksdb 9.9.9");
}

#[test]
fn falls_back_to_source_build_on_corrupt_download() {
    let checkout = Checkout::new();
    checkout.publish_package("replaced");
    checkout.assert_falls_back(&mut checkout.rocksdb_sh(), "hash mismatch");
}

#[test]
fn falls_back_to_source_build_on_failed_download() {
    let checkout = Checkout::new();
    fs::remove_file(checkout.path(&format!("channel/{PLATFORM}/{PACKAGE}"))).unwrap();
    checkout.assert_falls_back(&mut checkout.rocksdb_sh(), "404");
    let unreachable = format!("http://127.0.0.1:{}/channel", free_port());
    checkout.assert_falls_back(checkout.rocksdb_sh().env("FAIRLEAD_CONDA_CHANNEL", unreachable), "cannot install");
}

#[test]
fn falls_back_to_source_build_when_rustflags_is_set() {
    let checkout = Checkout::new();
    checkout.assert_falls_back(checkout.rocksdb_sh().env("RUSTFLAGS", "-Cdebuginfo=0"), "RUSTFLAGS is set");
}

#[test]
fn prebuilt_rocksdb_version_matches_bindings() {
    let lock = fs::read_to_string(crate::root().join("Cargo.lock")).unwrap();
    let entry = lock.split_once("name = \"librocksdb-sys\"\n").unwrap().1.lines().next().unwrap();
    let version = entry.rsplit_once('+').unwrap().1.trim_end_matches('"');
    let pins = fs::read_to_string(crate::root().join(format!("deploy/build/conda/rocksdb-{version}.txt"))).unwrap();
    assert!(pins.contains(&format!(" rocksdb {version} ")), "{pins}");
}
