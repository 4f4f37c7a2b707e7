//! Waits for changes in directories, with inotify.

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd, RawFd};
use std::path::Path;
use tokio::io::unix::AsyncFd;

pub(super) struct DirectoryWatch(AsyncFd<InotifyFd>);

/// Wraps [`Inotify`] to implement [`AsRawFd`], which [`AsyncFd`] requires.
struct InotifyFd(Inotify);

impl AsRawFd for InotifyFd {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

impl DirectoryWatch {
    #[allow(
        deprecated,
        reason = "the replacement is an unsafe fn; `InotifyFd` owns its descriptor and never replaces it"
    )]
    pub fn open() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
        AsyncFd::new(InotifyFd(inotify)).map(Self)
    }

    /// Watches a directory. Repeating that is harmless, and is needed after the directory has been replaced.
    pub fn add(&self, directory: &Path, flags: AddWatchFlags) -> io::Result<()> {
        self.0.get_ref().0.add_watch(directory, flags)?;
        Ok(())
    }

    /// Waits for the next events. Cancel safe.
    pub async fn events(&self) -> io::Result<Vec<InotifyEvent>> {
        loop {
            let mut ready = self.0.readable().await?;
            if let Ok(events) = ready.try_io(|inotify| Ok(inotify.get_ref().0.read_events()?)) {
                return events;
            }
        }
    }

    /// Forgets the events so far.
    pub fn discard_events(&self) {
        while self.0.get_ref().0.read_events().is_ok() {}
    }
}
