//! Property tests with random operations. Failures print their seed.

use super::*;
use crate::random::Random;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;

/// A write or truncation that can be applied both to a real file and to an in-memory model.
#[derive(Clone, Debug)]
enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

impl Change {
    fn random(random: &mut Random) -> Self {
        if random.chance(20) {
            return Self::Length(random.index(9_000));
        }
        let (offset, length) = (random.index(8_000), 1 + random.index(3_000));
        Self::Write(offset, (0..length).map(|_| u8::try_from(1 + random.below(255)).unwrap()).collect())
    }

    fn apply_to_file(&self, file: &File) {
        match self {
            Self::Write(offset, bytes) => file.write_all_at(bytes, *offset as u64).unwrap(),
            Self::Length(length) => file.set_len(*length as u64).unwrap(),
        }
    }

    /// Applies the change to the model. Of a write, only the first `part` bytes are applied.
    fn apply_to_bytes(&self, content: &mut Vec<u8>, part: usize) {
        match self {
            Self::Write(offset, bytes) => {
                let bytes = &bytes[..part.min(bytes.len())];
                let end = offset + bytes.len();
                if !bytes.is_empty() {
                    content.resize(content.len().max(end), 0);
                    content[*offset..end].copy_from_slice(bytes);
                }
            }
            Self::Length(length) => content.resize(*length, 0),
        }
    }
}

#[test]
fn power_loss_restores_files_to_last_sync() {
    let mounted = MountedDisk::new();
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let mut files: Vec<(String, Vec<u8>, Vec<u8>)> = Vec::new();
        for number in 0..4 {
            let name = format!("{seed}-{number}");
            mounted.create_durable(&name, b"");
            files.push((name, Vec::new(), Vec::new()));
        }
        for _ in 0..60 {
            let index = random.index(files.len());
            let (name, live, durable) = &mut files[index];
            let file = open_file(&mounted.path(name));
            let change = Change::random(&mut random);
            change.apply_to_file(&file);
            change.apply_to_bytes(live, usize::MAX);
            if random.chance(25) {
                if random.chance(50) {
                    file.sync_all().unwrap()
                } else {
                    file.sync_data().unwrap()
                }
                durable.clone_from(live);
            }
        }
        for (name, live, _) in &files {
            assert!(fs::read(mounted.path(name)).unwrap() == *live, "{name} before power loss");
        }
        mounted.send("lose");
        for (name, _, durable) in &files {
            assert!(fs::read(mounted.path(name)).unwrap() == *durable, "{name} after power loss");
        }
    }
}

#[test]
fn torn_file_keeps_synced_content_and_prefix_of_writes() {
    let mounted = MountedDisk::new();
    let (mut partial_kept, mut none_kept, mut all_kept) = (0, 0, 0);
    for seed in 0..120 {
        let mut random = Random::new(seed);
        let name = seed.to_string();
        let file = mounted.create_durable(&name, b"");
        let mut durable = Vec::new();
        for _ in 0..random.index(4) {
            let change = Change::random(&mut random);
            change.apply_to_file(&file);
            change.apply_to_bytes(&mut durable, usize::MAX);
        }
        file.sync_data().unwrap();
        let changes: Vec<Change> = (0..1 + random.index(3)).map(|_| Change::random(&mut random)).collect();
        changes.iter().for_each(|change| change.apply_to_file(&file));
        mounted.send(&format!("tear {seed}"));
        let actual = fs::read(mounted.path(&name)).unwrap();
        match matching_prefix(&durable, &changes, &actual) {
            Some((0, 0)) => none_kept += 1,
            Some((complete, 0)) if complete == changes.len() => all_kept += 1,
            Some((_, 0)) => {}
            Some(_) => partial_kept += 1,
            None => panic!("seed {seed}: no prefix of {changes:?}"),
        }
    }
    assert!(
        partial_kept > 20 && none_kept > 5 && all_kept > 5,
        "too little variety: {partial_kept} kept a partial write, {none_kept} kept nothing, {all_kept} kept everything"
    );
}

/// Returns how many complete changes, and how many bytes of the next one, turn `durable` into `actual`.
fn matching_prefix(durable: &[u8], changes: &[Change], actual: &[u8]) -> Option<(usize, usize)> {
    let mut before = durable.to_vec();
    for (complete, change) in changes.iter().enumerate() {
        let parts = if let Change::Write(_, bytes) = change { bytes.len() } else { 1 };
        for part in 0..parts {
            let mut content = before.clone();
            if part > 0 {
                change.apply_to_bytes(&mut content, part);
            }
            if content == actual {
                return Some((complete, part));
            }
        }
        change.apply_to_bytes(&mut before, usize::MAX);
    }
    (before == actual).then_some((changes.len(), 0))
}

fn inodes(dir: &Path) -> BTreeMap<String, u64> {
    list_dir(dir).into_iter().map(|name| (name.clone(), fs::metadata(dir.join(name)).unwrap().ino())).collect()
}

#[test]
fn power_loss_restores_directories_to_last_sync() {
    let mounted = MountedDisk::new();
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let dirs: Vec<PathBuf> = (0..3).map(|number| mounted.path(&format!("{seed}-{number}"))).collect();
        dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        mounted.sync_dir("");
        let mut durable = vec![BTreeMap::new(); dirs.len()];
        for _ in 0..80 {
            let index = random.index(dirs.len());
            let dir = &dirs[index];
            let [source, target] = [random.below(5), random.below(5)].map(|name| dir.join(name.to_string()));
            // Many of these operations fail, and a failed one must have no effect.
            let _ = match random.below(6) {
                0 | 1 => OpenOptions::new().write(true).create_new(true).open(source).map(drop),
                2 => fs::remove_file(source),
                3 => fs::rename(source, target),
                4 => fs::hard_link(source, target),
                _ => {
                    durable[index] = inodes(dir);
                    File::open(dir).unwrap().sync_all()
                }
            };
        }
        mounted.send("lose");
        for (dir, durable) in dirs.iter().zip(&durable) {
            assert_eq!(inodes(dir), *durable, "seed {seed}");
        }
    }
    assert_eq!(list_dir(&mounted.dir.path().join("backing/removed")), [""; 0]);
}

#[test]
fn cross_directory_renames_never_lose_or_duplicate_files() {
    let mounted = MountedDisk::new();
    for (seed, command) in
        (0..30).map(|seed| (seed, if seed % 2 == 0 { "lose".to_owned() } else { format!("tear {seed}") }))
    {
        let mut random = Random::new(seed);
        let dirs: Vec<PathBuf> = (0..3).map(|number| mounted.path(&format!("{seed}-{number}"))).collect();
        dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        for number in 0..4 {
            create_file(&dirs[0].join(number.to_string()));
        }
        mounted.sync_dir("");
        dirs.iter().for_each(|dir| File::open(dir).unwrap().sync_all().unwrap());
        for _ in 0..40 {
            let (from, to) = (random.index(3), random.index(3));
            let name = random.below(4).to_string();
            let _ = fs::rename(dirs[from].join(&name), dirs[to].join(&name));
            if random.chance(15) {
                File::open(&dirs[random.index(3)]).unwrap().sync_all().unwrap();
            }
        }
        mounted.send(&command);
        let mut actual: Vec<String> = dirs.iter().flat_map(|dir| list_dir(dir)).collect();
        actual.sort();
        assert_eq!(actual, ["0", "1", "2", "3"], "seed {seed}");
    }
}
