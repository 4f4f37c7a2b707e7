//! Differential test: the same random operations give the same results on the disk and on a real file system.

use super::*;
use crate::random::Random;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

/// A sequence of random file operations under `root`, with its open files.
struct RandomWorkload {
    root: PathBuf,
    handles: Vec<Option<File>>,
    random: Random,
}

impl RandomWorkload {
    fn new(root: &Path, seed: u64) -> Self {
        Self { root: root.to_owned(), handles: (0..4).map(|_| None).collect(), random: Random::new(seed) }
    }

    fn random_path(&mut self) -> PathBuf {
        let dir = self.random.choose(&["", "", "d", "e", "d/d"]).unwrap();
        let name = self.random.choose(&["a", "b", "c", "a", "b", "c", "d", "e"]).unwrap();
        self.root.join(dir).join(name)
    }

    /// Returns a path that usually names a directory.
    fn random_dir(&mut self) -> PathBuf {
        let path = self.random.choose(&["d", "e", "d/d", "e/d"]).unwrap();
        if self.random.chance(70) { self.root.join(path) } else { self.random_path() }
    }

    fn random_bytes(&mut self) -> Vec<u8> {
        let length = self.random.index(5_000);
        vec![u8::try_from(self.random.below(256)).unwrap(); length]
    }

    /// Runs one random operation and describes its result.
    fn step(&mut self) -> String {
        let op = self.random.below(22);
        let outcome = if op < 11 { self.run_path_op(op) } else { self.run_handle_op(op) };
        match outcome {
            Ok(outcome) => format!("{op}: {outcome}"),
            Err(error) => format!("{op}: {:?}", error.raw_os_error()),
        }
    }

    fn run_path_op(&mut self, op: u64) -> io::Result<String> {
        let (source, target, dir) = (self.random_path(), self.random_path(), self.random_dir());
        let result = match op {
            0 => fs::write(&source, self.random_bytes()),
            1 => fs::rename(&source, &target),
            2 => Ok(renameat2(AT_FDCWD, &source, AT_FDCWD, &target, RenameFlags::RENAME_NOREPLACE)?),
            3 => fs::hard_link(&source, &target),
            4 => fs::remove_file(&source),
            5 => fs::create_dir(&dir),
            6 => fs::remove_dir(&dir),
            7 => fs::copy(&source, &target).map(drop),
            8 => fs::set_permissions(&source, Permissions::from_mode(0o600 + u32::try_from(op).unwrap())),
            9 => {
                let mut listing: Vec<String> = Vec::new();
                for entry in fs::read_dir(&dir)? {
                    let entry = entry?;
                    listing.push(format!("{:?} {}", entry.file_name(), entry.file_type()?.is_dir()));
                }
                listing.sort();
                return Ok(format!("{listing:?}"));
            }
            _ => {
                let metadata = fs::metadata(&source)?;
                // Skip directories, whose size is specific to tmpfs.
                let file = metadata.is_file().then(|| (metadata.len(), metadata.nlink()));
                return Ok(format!("{file:?} {:o}", metadata.mode()));
            }
        };
        result.map(|()| "done".to_owned())
    }

    fn run_handle_op(&mut self, op: u64) -> io::Result<String> {
        let (path, slot, offset) =
            (self.random_path(), self.random.index(self.handles.len()), self.random.below(12_000));
        let dir = self.random_dir();
        match op {
            11..13 => {
                let mut options = OpenOptions::new();
                options.read(true).append(op == 12).write(true).create(self.random.chance(50));
                self.handles[slot] = Some(options.open(path)?);
                return Ok("open".to_owned());
            }
            13 if self.random.chance(30) => self.handles[slot] = None,
            14 => File::open(dir)?.sync_all()?,
            _ => {}
        }
        let bytes = self.random_bytes();
        let Some(file) = &mut self.handles[slot] else { return Ok("closed".to_owned()) };
        match op {
            15 => file.write_all_at(&bytes, offset)?,
            16 => file.write_all(&bytes)?,
            17 => file.set_len(offset)?,
            18 => file.sync_data()?,
            19 => {
                let mut data = vec![0; 6_000];
                let length = file.read_at(&mut data, offset)?;
                return Ok(format!("{:?}", run_lengths(&data[..length])));
            }
            20 => return Ok(format!("{:?}", run_lengths(&fs::read(path)?))),
            _ => {
                let metadata = file.metadata()?;
                return Ok(format!("{} {}", metadata.len(), metadata.nlink()));
            }
        }
        Ok("done".to_owned())
    }
}

/// Returns a run-length encoding of `bytes`, for compact comparison.
fn run_lengths(bytes: &[u8]) -> Vec<(u8, usize)> {
    bytes.chunk_by(|left, right| left == right).map(|run| (run[0], run.len())).collect()
}

/// Describes all files and directories under `dir`, recursively.
fn tree(dir: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    for name in list_dir(dir) {
        let path = dir.join(&name);
        if path.is_dir() {
            lines.extend(tree(&path).into_iter().map(|child| format!("{name}/{child}")));
            lines.push(format!("{name}/"));
        } else {
            lines.push(format!("{name}: {:?}", run_lengths(&fs::read(&path).unwrap())));
        }
    }
    lines
}

#[test]
fn random_operations_match_real_file_system() {
    let mut outcome_counts = std::collections::BTreeMap::new();
    for seed in 0..20 {
        let (mounted, real) = (MountedDisk::new(), tempfile::tempdir_in(TMPFS_DIR).unwrap());
        let mut workloads = [RandomWorkload::new(&mounted.path(""), seed), RandomWorkload::new(real.path(), seed)];
        for step in 0..1_000 {
            let [actual, expected] = workloads.each_mut().map(RandomWorkload::step);
            assert_eq!(actual, expected, "seed {seed}, step {step}");
            *outcome_counts.entry(expected.chars().take(12).collect::<String>()).or_insert(0) += 1;
        }
        assert_eq!(tree(&mounted.path("")), tree(real.path()), "seed {seed}");
        // After syncing every file and directory, power loss must change nothing.
        sync_tree(&mounted.path(""));
        let before = tree(&mounted.path(""));
        mounted.send("lose");
        assert_eq!(tree(&mounted.path("")), before, "seed {seed}");
    }
    let done = |op: u64| outcome_counts.get(&format!("{op}: done")).copied().unwrap_or(0);
    assert!((0..8).all(|op| done(op) > 20), "too few operations succeeded: {outcome_counts:?}");
}

fn sync_tree(dir: &Path) {
    for name in list_dir(dir) {
        let path = dir.join(name);
        if path.is_dir() { sync_tree(&path) } else { File::open(&path).unwrap().sync_all().unwrap() }
    }
    File::open(dir).unwrap().sync_all().unwrap();
}
