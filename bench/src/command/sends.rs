//! The `sends` command: what batching the sends of a fan-out with io_uring saves.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::mpsc;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use io_uring::{IoUring, opcode, types};
use rustix::net::SendFlags;

use crate::poll::Poller;
use crate::process;
use crate::procfs::{self, Machine};
use crate::report::{self, Figure};
use crate::stats::Summary;

const SOCKETS: usize = 1000;
/// The number of sends that one system call submits.
const BATCH_SENDS: u32 = 64;
/// The number of times that each round sends to all sockets in each way.
const FANOUTS_PER_ROUND: u32 = 50;

/// Measure the CPU time of a send to each of 1,000 sockets: with one system call each, and batched with io_uring.
///
/// No gateway takes part. The sender does no other work, so a gateway that batched in this way would gain
/// less. The sender runs on core 0, and the receiver on core 1.
#[derive(clap::Args)]
pub struct SendsArgs {
    /// Bytes in each send. A delivery with a payload of 128 bytes has about 230.
    #[arg(long, default_value_t = 230, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    bytes: u32,
    /// How many times each way is measured.
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Runs the command.
///
/// # Errors
/// Fails if the kernel forbids io_uring, if there are fewer than two cores, or if a send is incomplete.
pub fn run(args: &SendsArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let mut ring = IoUring::new(BATCH_SENDS).context("cannot use io_uring")?;
    // Never freed, because the kernel may still read it after an error.
    let message: &'static [u8] = vec![b'x'; args.bytes as usize].leak();
    let (senders, receivers) = connect()?;
    let (on_received, received) = mpsc::channel();
    thread::spawn(move || {
        if let Err(error) = receive(&receivers, message.len(), &on_received) {
            on_received.send(Err(error)).ok();
        }
    });
    process::pin(0)?;

    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let mut cpu_ns = [0.0; 2];
        // The two ways take turns, so that a change in the machine's speed affects both alike.
        for way in (0..FANOUTS_PER_ROUND).flat_map(|_| [0, 1]) {
            let started_ns = thread_cpu_ns()?;
            if way == 0 {
                senders
                    .iter()
                    .try_for_each(|mut socket| socket.write_all(message))?;
            } else {
                senders
                    .chunks(BATCH_SENDS as usize)
                    .try_for_each(|batch| send_batch(&mut ring, batch, message))?;
            }
            cpu_ns[way] += (thread_cpu_ns()? - started_ns) as f64;
            received.recv()??;
        }
        rounds.push(cpu_ns.map(|total| total / f64::from(FANOUTS_PER_ROUND) / SOCKETS as f64));
    }
    let figure = |name, unit, value: fn(&[f64; 2]) -> f64| {
        Summary::of(rounds.iter().map(value)).map(|summary| Figure {
            name,
            unit,
            summary,
        })
    };
    let figures = [
        figure("send", "ns", |[single, _]| *single)?,
        figure("io_uring", "ns", |[_, batched]| *batched)?,
        figure("gain", "ratio", |[single, batched]| single / batched)?,
    ];
    report::write_figures("sends: the sender's CPU time per send", &machine, &figures)?;
    report::print_json(&figures)
}

/// Returns the sending and the receiving ends of [`SOCKETS`] loopback connections.
fn connect() -> Result<(Vec<TcpStream>, Vec<TcpStream>)> {
    process::allow_descriptors(2 * SOCKETS as u64 + 64)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let connect = |_| {
        let receiver = TcpStream::connect(listener.local_addr()?)?;
        let (sender, _) = listener.accept()?;
        sender.set_nodelay(true)?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok((sender, receiver))
    };
    (0..SOCKETS).map(connect).collect()
}

/// Reads from all sockets, and reports each time that it has received `message_bytes` for every one of them.
fn receive(
    sockets: &[TcpStream],
    message_bytes: usize,
    on_received: &mpsc::Sender<Result<()>>,
) -> Result<()> {
    process::pin(1)?;
    let mut poller = Poller::new()?;
    sockets
        .iter()
        .enumerate()
        .try_for_each(|(token, socket)| poller.add(socket, token))?;
    let mut ready = Vec::new();
    let mut buffer = vec![0; message_bytes];
    loop {
        let mut missing_bytes = sockets.len() * message_bytes;
        while missing_bytes > 0 {
            poller.wait(None, &mut ready)?;
            // One read drains a socket, because only one message is in flight.
            for mut socket in ready.iter().map(|ready| &sockets[ready.token]) {
                match socket.read(&mut buffer) {
                    Ok(0) => return Ok(()),
                    Ok(bytes) => missing_bytes -= bytes,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        on_received.send(Ok(())).ok();
    }
}

/// Sends `message` to all `sockets` in a single system call.
fn send_batch(ring: &mut IoUring, sockets: &[TcpStream], message: &'static [u8]) -> Result<()> {
    let flags = (SendFlags::DONTWAIT | SendFlags::NOSIGNAL)
        .bits()
        .cast_signed();
    let mut queue = ring.submission();
    for socket in sockets {
        let send = opcode::Send::new(
            types::Fd(socket.as_raw_fd()),
            message.as_ptr(),
            message.len() as u32,
        );
        #[expect(unsafe_code, reason = "io_uring has no safe way to submit a request")]
        // SAFETY: The request's only pointer is to `message`, which is never changed or freed.
        let outcome = unsafe { queue.push(&send.flags(flags).build()) };
        outcome?;
    }
    drop(queue);
    ring.submit_and_wait(sockets.len())?;
    let sent = ring
        .completion()
        .filter(|entry| usize::try_from(entry.result()) == Ok(message.len()))
        .count();
    ensure!(
        sent == sockets.len(),
        "only {sent} of {} sends were complete",
        sockets.len()
    );
    Ok(())
}

/// Returns the CPU time that the calling thread has used.
fn thread_cpu_ns() -> Result<u64> {
    // The kernel updates the figure only when its scheduler runs.
    thread::yield_now();
    procfs::parse_schedstat(&std::fs::read_to_string("/proc/thread-self/schedstat")?)
}
