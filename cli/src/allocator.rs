//! The settings of the two allocators: jemalloc for Rust, and the C library's for RocksDB.

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's settings, which the variable `_RJEM_MALLOC_CONF` overrides. By default it has four arenas per core, and each arena
/// and thread keeps free memory of its own. A thread caches blocks of up to 16 KiB, because a write allocates many that
/// large, and each would otherwise take the lock of the only arena.
#[cfg(feature = "jemalloc")]
#[allow(unsafe_code, reason = "jemalloc finds its settings by this symbol's name")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 47] = b"narenas:1,dirty_decay_ms:2000,tcache_max:16384\0";

/// Makes glibc return the blocks of RocksDB's write buffers when they are freed. By default it raises this threshold
/// after the first one, and keeps the later ones in an arena per thread. Call this before starting any thread.
#[allow(unsafe_code, reason = "no safe wrapper exists")]
pub(crate) fn tune_c_library() {
    if ["GLIBC_TUNABLES", "MALLOC_ARENA_MAX"].into_iter().any(|name| std::env::var_os(name).is_some()) {
        return;
    }
    #[cfg(target_env = "gnu")]
    for (setting, value) in [(nix::libc::M_ARENA_MAX, 1), (nix::libc::M_MMAP_THRESHOLD, 128 * 1024)] {
        // SAFETY: `mallopt` takes no pointers, and no other thread uses `malloc` yet.
        unsafe { nix::libc::mallopt(setting, value) };
    }
}
