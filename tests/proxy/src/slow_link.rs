//! A proxy that makes a server's bytes arrive late or slowly. Unlike a [`crate::Proxy`], it goes by time.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The size of one read.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// The number of reads that may be on their way to one client. The server's socket then fills up.
const CHUNKS_MAX: usize = 4_096;

/// The speed of each connection from the server to a client. The default is not slowed down.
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
        let accept_task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(serve(client, upstream, speeds.clone()));
            }
        });
        Ok(Self {
            address,
            speed,
            accept_task,
        })
    }

    /// Returns the address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the speed of all connections, also for the bytes that are on their way.
    pub fn set_speed(&self, speed: LinkSpeed) {
        self.speed.send_replace(speed);
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

/// Bytes from the server, with the time at which they were read.
type Chunk = (Instant, Vec<u8>);

async fn serve(
    client: TcpStream,
    upstream: SocketAddr,
    speed: watch::Receiver<LinkSpeed>,
) -> io::Result<()> {
    let server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, to_client) = client.into_split();
    let (from_server, mut to_server) = server.into_split();
    let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
    let downward =
        async { tokio::try_join!(read(from_server, sender), write(to_client, chunks, speed)) };
    tokio::select! {
        result = tokio::io::copy(&mut from_client, &mut to_server) => result.map(drop),
        result = downward => result.map(drop),
    }
}

async fn read(mut server: OwnedReadHalf, chunks: mpsc::Sender<Chunk>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        let count = server.read(&mut buffer).await?;
        let chunk = (Instant::now(), buffer[..count].to_vec());
        if count == 0 || chunks.send(chunk).await.is_err() {
            return Ok(());
        }
    }
}

async fn write(
    mut client: OwnedWriteHalf,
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
        client.write_all(&bytes).await?;
    }
    Ok(())
}
