//! Lets the user of a live screen quit with `q`.

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use std::io::{Read as _, stdin};
use tokio::signal::unix::{SignalKind, signal};

/// Restores the terminal's settings when it is dropped.
struct SavedSettings(Termios);

impl Drop for SavedSettings {
    fn drop(&mut self) {
        // This fails only if the terminal has gone.
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &self.0);
    }
}

/// Waits for `q`, or for a signal that would leave the terminal without its echo. Returns `None` at once if this process
/// does not have the keyboard.
pub(super) async fn wait_for_quit() -> Option<()> {
    tcgetpgrp(stdin()).ok().filter(|foreground| *foreground == getpgrp())?;
    let saved = SavedSettings(tcgetattr(stdin()).ok()?);
    let mut single_keys = saved.0.clone();
    single_keys.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
    tcsetattr(stdin(), SetArg::TCSANOW, &single_keys).ok()?;

    let mut interrupt = signal(SignalKind::interrupt()).ok()?;
    let mut terminate = signal(SignalKind::terminate()).ok()?;
    let (sender, pressed) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(stdin().lock().bytes().map_while(Result::ok).any(|key| key == b'q')));
    tokio::select! {
        _ = pressed => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Some(())
}
