//! Batches everything that a connection writes during one poll into one system call, like `TCP_CORK` (tcp(7)).
//!
//! h2 flushes after every frame of 256 bytes or more, and a socket write costs as much as all other work for a
//! response.
//!
//! Invariant: data is never delayed by a timer. It is flushed as soon as the writing future yields.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// Maximum number of buffered bytes.
const MOST: usize = 64 * 1024;

/// A stream that ignores flushes from its writer and is flushed by its [`Cork`] instead.
pub struct Corked<T>(Cork<T>);

/// Flushes the data written to a [`Corked`] stream.
pub struct Cork<T>(Arc<Mutex<Held<T>>>);

struct Held<T> {
    stream: T,
    bytes: Vec<u8>,
    /// Number of bytes in `buffer` already written to the stream.
    taken: usize,
    /// Whether anything was written since the last flush.
    is_due: bool,
    heard: Instant,
}

/// Corks `stream`. The future that uses the [`Corked`] half must run inside [`Cork::drive`].
pub fn corked<T>(stream: T) -> (Corked<T>, Cork<T>) {
    let held = Arc::new(Mutex::new(Held { stream, bytes: Vec::new(), taken: 0, is_due: false, heard: Instant::now() }));
    (Corked(Cork(held.clone())), Cork(held))
}

impl<T: AsyncWrite + Unpin> Cork<T> {
    /// Runs `connection`, flushing what it wrote after every poll.
    ///
    /// # Errors
    /// Returns the stream's write error.
    pub async fn around<F: Future>(&self, connection: F) -> io::Result<F::Output> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let ended = connection.as_mut().poll(cx);
            let mut held = self.lock();
            if held.is_due {
                // If the stream cannot take everything now, it wakes this task later.
                let _ = held.poll_flush(cx)?;
            }
            ended.map(Ok)
        })
        .await
    }
}

impl<T> Cork<T> {
    /// Returns the time of the last read from the stream.
    pub(super) fn heard(&self) -> Instant {
        self.lock().heard
    }

    fn lock(&self) -> MutexGuard<'_, Held<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: AsyncWrite + Unpin> Held<T> {
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.taken < self.bytes.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.bytes[self.taken..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.taken += count,
            }
        }
        self.bytes.clear();
        self.taken = 0;
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        // An idle connection holds no buffer.
        self.bytes = Vec::new();
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.is_due = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Corked<T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut held = self.0.lock();
        Pin::new(&mut held.stream).poll_read(cx, buffer).map_ok(|()| held.heard = Instant::now())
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
        let mut held = self.0.lock();
        if held.bytes.len() == MOST {
            ready!(held.poll_drain(cx))?;
        }
        let before = held.bytes.len();
        for part in parts {
            let fits = part.len().min(MOST - held.bytes.len());
            held.bytes.extend_from_slice(&part[..fits]);
        }
        held.is_due = true;
        Poll::Ready(Ok(held.bytes.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut held = self.0.lock();
        ready!(held.poll_flush(cx))?;
        Pin::new(&mut held.stream).poll_shutdown(cx)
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
        let (near, mut far) = duplex(MOST);
        let (mut stream, cork) = corked(near);
        let talk = async {
            let mut heard = [0; 16];
            for word in ["one", "two"] {
                stream.write_all(word.as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
                assert!(far.read(&mut heard).now_or_never().is_none());
            }
            let count = far.read(&mut heard).await.unwrap();
            assert_eq!(&heard[..count], b"onetwo");
        };
        cork.around(talk).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_applies_backpressure_and_receives_all_data() {
        let (near, mut far) = duplex(1_000);
        let (mut stream, cork) = corked(near);
        let held = cork.0.clone();
        let said: Vec<u8> = (0..100_000_u32).flat_map(u32::to_be_bytes).collect();
        let write = async {
            stream.write_all(&said).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let read = async {
            // The paused clock advances only when all tasks are idle, so this also proves that nothing busy-loops.
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(held.lock().unwrap().bytes.len(), MOST);
            let mut heard = Vec::new();
            far.read_to_end(&mut heard).await.unwrap();
            heard
        };
        let (written, heard) = tokio::join!(cork.around(write), read);
        written.unwrap();
        assert!(heard == said);
        assert_eq!(held.lock().unwrap().bytes.capacity(), 0);
    }

    #[tokio::test]
    async fn write_error_ends_connection() {
        let (mut stream, cork) = corked(duplex(1).0);
        let talk = async {
            stream.write_all(b"anybody?").await.unwrap();
            std::future::pending::<()>().await;
        };
        assert_eq!(cork.around(talk).await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
