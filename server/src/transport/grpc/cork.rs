//! Batches everything that a connection writes during one poll into one system call, like `TCP_CORK` (tcp(7)).
//!
//! h2 flushes after every frame of 256 bytes or more, and a socket write costs as much as all other work for a
//! response.
//!
//! Invariant: data is never delayed by a timer. It is flushed as soon as the writing future yields.

use fairlead_proto::lock::MutexExt as _;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// Maximum number of buffered bytes.
const MAX_BUFFERED: usize = 64 * 1024;

/// A stream that ignores flushes from its writer and is flushed by its [`Cork`] instead.
pub struct Corked<T>(Cork<T>);

/// Flushes the data written to a [`Corked`] stream.
pub struct Cork<T>(Arc<Mutex<CorkState<T>>>);

struct CorkState<T> {
    stream: T,
    buffer: Vec<u8>,
    /// Number of bytes in `buffer` already written to the stream.
    written: usize,
    /// Whether anything was written since the last flush.
    needs_flush: bool,
    last_read: Instant,
}

/// Corks `stream`. The future that uses the [`Corked`] half must run inside [`Cork::drive`].
pub fn corked<T>(stream: T) -> (Corked<T>, Cork<T>) {
    let state = Arc::new(Mutex::new(CorkState {
        stream,
        buffer: Vec::new(),
        written: 0,
        needs_flush: false,
        last_read: Instant::now(),
    }));
    (Corked(Cork(state.clone())), Cork(state))
}

impl<T: AsyncWrite + Unpin> Cork<T> {
    /// Runs `connection`, flushing what it wrote after every poll.
    ///
    /// # Errors
    /// Returns the stream's write error.
    pub async fn drive<F: Future>(&self, connection: F) -> io::Result<F::Output> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx);
            let mut state = self.0.locked();
            if state.needs_flush {
                // If the stream cannot take everything now, it wakes this task later.
                let _ = state.poll_flush(cx)?;
            }
            polled.map(Ok)
        })
        .await
    }
}

impl<T> Cork<T> {
    /// Returns the time of the last read from the stream.
    pub(super) fn last_read(&self) -> Instant {
        self.0.locked().last_read
    }
}

impl<T: AsyncWrite + Unpin> CorkState<T> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        self.buffer.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        // An idle connection holds no buffer.
        self.buffer = Vec::new();
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Corked<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.0.locked();
        Pin::new(&mut state.stream).poll_read(cx, buffer).map_ok(|()| state.last_read = Instant::now())
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Corked<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.0.locked();
        if state.buffer.len() == MAX_BUFFERED {
            ready!(state.poll_drain(cx))?;
        }
        let before = state.buffer.len();
        for part in parts {
            let fits = part.len().min(MAX_BUFFERED - state.buffer.len());
            state.buffer.extend_from_slice(&part[..fits]);
        }
        state.needs_flush = true;
        Poll::Ready(Ok(state.buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.0.locked();
        ready!(state.poll_flush(cx))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    #[tokio::test]
    async fn batches_writes_until_writer_yields() {
        let (local, mut remote) = duplex(MAX_BUFFERED);
        let (mut stream, cork) = corked(local);
        let exchange = async {
            let mut received = [0; 16];
            for text in ["one", "two"] {
                stream.write_all(text.as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
                assert!(remote.read(&mut received).now_or_never().is_none());
            }
            let count = remote.read(&mut received).await.unwrap();
            assert_eq!(&received[..count], b"onetwo");
        };
        cork.drive(exchange).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_applies_backpressure_and_receives_all_data() {
        let (local, mut remote) = duplex(1_000);
        let (mut stream, cork) = corked(local);
        let state = cork.0.clone();
        let sent: Vec<u8> = (0..100_000_u32).flat_map(u32::to_be_bytes).collect();
        let write = async {
            stream.write_all(&sent).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let read = async {
            // The paused clock advances only when all tasks are idle, so this also proves that nothing busy-loops.
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(state.lock().unwrap().buffer.len(), MAX_BUFFERED);
            let mut received = Vec::new();
            remote.read_to_end(&mut received).await.unwrap();
            received
        };
        let (written, received) = tokio::join!(cork.drive(write), read);
        written.unwrap();
        assert!(received == sent);
        assert_eq!(state.lock().unwrap().buffer.capacity(), 0);
    }

    #[tokio::test]
    async fn write_error_ends_connection() {
        let (mut stream, cork) = corked(duplex(1).0);
        let exchange = async {
            stream.write_all(b"anybody?").await.unwrap();
            std::future::pending::<()>().await;
        };
        assert_eq!(cork.drive(exchange).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
