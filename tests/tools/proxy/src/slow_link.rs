//! A proxy that makes bytes arrive late or slowly. Unlike a [`crate::Proxy`], it goes by time.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The size of one read.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// The number of reads that may be on their way in one direction. The sender's socket then fills up.
const CHUNKS_MAX: usize = 4_096;

/// The speed of one direction of each connection. The default is not slowed down.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkSpeed {
    /// The time that each byte is on its way.
    pub delay: Duration,
    /// The bandwidth, if it is limited.
    pub bytes_per_second: Option<u32>,
}

/// Listens on loopback and forwards to a server. Dropping it closes all its sockets.
pub struct SlowLink {
    address: SocketAddr,
    speed: watch::Sender<LinkSpeed>,
    upload_speed: watch::Sender<LinkSpeed>,
    downloaded_bytes: Arc<AtomicU64>,
    accept_task: JoinHandle<()>,
}

impl SlowLink {
    /// Starts to forward to `upstream`, at full speed so far.
    ///
    /// # Errors
    /// When no port can be bound.
    pub async fn start(upstream: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let (speed, speeds) = watch::channel(LinkSpeed::default());
        let (upload_speed, upload_speeds) = watch::channel(LinkSpeed::default());
        let downloaded_bytes = Arc::default();
        let counter = Arc::clone(&downloaded_bytes);
        let accept_task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(serve(
                    client,
                    upstream,
                    speeds.clone(),
                    upload_speeds.clone(),
                    Arc::clone(&counter),
                ));
            }
        });
        Ok(Self {
            address,
            speed,
            upload_speed,
            downloaded_bytes,
            accept_task,
        })
    }

    /// Returns the address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of bytes that the server has sent to all clients, including those that are on their way.
    pub fn downloaded_bytes(&self) -> u64 {
        self.downloaded_bytes.load(Ordering::Relaxed)
    }

    /// Sets the speed from the server to all clients, also for the bytes that are on their way.
    pub fn set_speed(&self, speed: LinkSpeed) {
        self.speed.send_replace(speed);
    }

    /// Like [`SlowLink::set_speed`], for the other direction. A client's writes still complete at once.
    pub fn set_upload_speed(&self, speed: LinkSpeed) {
        self.upload_speed.send_replace(speed);
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

/// Bytes, with the time at which they were read.
type Chunk = (Instant, Vec<u8>);

async fn serve(
    client: TcpStream,
    upstream: SocketAddr,
    speed: watch::Receiver<LinkSpeed>,
    upload_speed: watch::Receiver<LinkSpeed>,
    downloaded_bytes: Arc<AtomicU64>,
) -> io::Result<()> {
    let server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let uploaded_bytes = AtomicU64::default();
    tokio::select! {
        result = forward(from_client, to_server, upload_speed, &uploaded_bytes) => result,
        result = forward(from_server, to_client, speed, &downloaded_bytes) => result,
    }
}

async fn forward(
    source: OwnedReadHalf,
    target: OwnedWriteHalf,
    speed: watch::Receiver<LinkSpeed>,
    bytes: &AtomicU64,
) -> io::Result<()> {
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    tokio::try_join!(read(source, sender, bytes), write(target, chunks, speed))?;
    Ok(())
}

async fn read(
    mut source: OwnedReadHalf,
    chunks: mpsc::Sender<Chunk>,
    bytes: &AtomicU64,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        let count = source.read(&mut buffer).await?;
        bytes.fetch_add(count as u64, Ordering::Relaxed);
        let chunk = (Instant::now(), buffer[..count].to_vec());
        if count == 0 || chunks.send(chunk).await.is_err() {
            return Ok(());
        }
    }
}

async fn write(
    mut target: OwnedWriteHalf,
    mut chunks: mpsc::Receiver<Chunk>,
    speed: watch::Receiver<LinkSpeed>,
) -> io::Result<()> {
    let mut due_at = Instant::now();
    while let Some((read_at, bytes)) = chunks.recv().await {
        let speed = *speed.borrow();
        due_at = due_at.max(read_at + speed.delay);
        if let Some(rate) = speed.bytes_per_second {
            due_at += Duration::from_secs(bytes.len() as u64) / rate;
        }
        if due_at > Instant::now() {
            sleep_until(due_at).await;
        }
        target.write_all(&bytes).await?;
    }
    Ok(())
}
