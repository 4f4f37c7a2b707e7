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

/// Makes the calling thread cache only a few small blocks. An agent has many threads that are idle most of the time, and
/// jemalloc empties a thread's cache only while that thread allocates.
#[allow(unsafe_code, reason = "no safe wrapper exists")]
pub(crate) fn shrink_thread_cache() {
    #[cfg(feature = "jemalloc")]
    {
        use std::ptr::null_mut;

        let name = c"thread.tcache.ncached_max.write";
        // Each part is a range of sizes in bytes, and the number of blocks to keep of each size in it.
        let mut limits = c"1-256:16|257-1024:4|1025-16384:0".as_ptr();
        let length = size_of_val(&limits);
        // SAFETY: this setting reads one pointer to a C string, which it neither changes nor keeps. If it fails, the cache
        // only stays large.
        unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), (&raw mut limits).cast(), length) };
    }
}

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
