//! The applications that the tests kill. Each keeps its session in a directory of its own name.

use std::io::Write as _;

use oncewire_client::{Acknowledge, Builder, Content, FileStore, Protocol};

use super::support::builder;

/// Runs a program, given as its name and an argument.
pub fn run(program: &str, protocol: Protocol) {
    let (name, argument) = program.split_once(' ').unwrap_or((program, ""));
    if name == "sample" {
        return super::guide::run_sample(argument);
    }
    let urls = std::env::var("URLS")
        .unwrap()
        .split(' ')
        .map(str::to_owned)
        .collect();
    let mut builder = builder(urls, protocol).store(FileStore::open(name).unwrap());
    if name != "reader" {
        builder = builder.acknowledge(Acknowledge::Processed);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        match name {
            "producer" => produce(builder, argument).await,
            "consumer" => consume(builder, argument).await,
            "reader" => read(builder, argument).await,
            "transformer" => transform(builder).await,
            "worker" => work(builder, argument).await,
            "fragile" => work_until_fatal(builder).await,
            _ => panic!("no such program"),
        }
    });
}

/// Prints `step`. If it is the step to pause at, waits for a line on standard input.
fn reach(step: &str, pause_at: &str) {
    println!("{step}");
    if step == pause_at {
        std::io::stdin().read_line(&mut String::new()).unwrap();
    }
}

/// Publishes the numbers below a count to `in`, continuing where the last process stopped. It uses no message
/// ids, so only the stored session prevents duplicates.
async fn produce(builder: Builder, argument: &str) {
    let (count, pause_at) = argument.split_once(' ').unwrap_or((argument, ""));
    let client = builder.max_outstanding(10).connect().await.unwrap();
    reach("ready", pause_at);
    let first = client
        .restored_state()
        .map_or(0, |state| str::from_utf8(state).unwrap().parse().unwrap());
    for number in first..count.parse::<u64>().unwrap() {
        let content = Content::text(number.to_string()).state((number + 1).to_string());
        client.enqueue("in", content).await.unwrap();
        println!("accepted {number}");
    }
    client.save().await.unwrap();
    println!("saved");
    client.flush().await.unwrap();
    client.suspend().await.unwrap();
}

/// Appends each message of `out` to the file `database`, with its watermark in the same write.
async fn consume(builder: Builder, pause_at: &str) {
    let mut database = std::fs::File::options()
        .create(true)
        .append(true)
        .open("database")
        .unwrap();
    let rows = std::fs::read_to_string("database").unwrap();
    // SIGKILL can split a write that crosses a page boundary. A database would roll it back.
    let rows = &rows[..rows.rfind('\n').map_or(0, |end| end + 1)];
    database.set_len(rows.len() as u64).unwrap();
    let watermark = rows
        .lines()
        .last()
        .map(|row| row.split_once(' ').unwrap().0.parse().unwrap());
    let client = builder.watermark(watermark).connect().await.unwrap();
    client.join("out").await.unwrap();
    println!("ready");
    loop {
        let message = client.next_message().await.unwrap();
        let text = message.text().unwrap().to_owned();
        reach(&format!("received {text}"), pause_at);
        database
            .write_all(format!("{} {text}\n", message.watermark()).as_bytes())
            .unwrap();
        reach(&format!("committed {text}"), pause_at);
        message.processed();
    }
}

/// Prints the messages of `g` up to the text `end`, and leaves their acknowledgement to the client.
async fn read(builder: Builder, pause_at: &str) {
    let client = builder.connect().await.unwrap();
    client.join("g").await.unwrap();
    println!("ready");
    loop {
        let message = client.next_message().await.unwrap();
        let text = message.text().unwrap();
        client.save().await.unwrap();
        if message.is_possible_repeat() {
            print!("perhaps again ");
        }
        reach(text, pause_at);
        if text == "end" {
            message.processed();
            return client.suspend().await.unwrap();
        }
    }
}

/// Copies each message of `in` to `out`. The metadata differs between processes, as a timestamp would.
async fn transform(builder: Builder) {
    let client = builder.connect().await.unwrap();
    client.join("in").await.unwrap();
    println!("ready");
    loop {
        let input = client.next_message().await.unwrap();
        println!("received");
        let output =
            Content::text(input.text().unwrap()).metadata("by", std::process::id().to_string());
        client
            .transaction()
            .publish("out", output)
            .processed(&input)
            .commit()
            .await
            .unwrap();
    }
}

/// Copies each job of the subscription `jobs` to `out`.
async fn work(builder: Builder, pause_at: &str) {
    let client = builder.connect().await.unwrap();
    let mut jobs = client.subscribe("jobs", 2).await.unwrap();
    println!("ready");
    loop {
        let job = jobs.next().await.unwrap();
        println!("attempt {}", job.attempt());
        reach("working", pause_at);
        let transaction = client
            .transaction()
            .publish("out", job.message().text().unwrap());
        if let Err(error) = transaction.complete(&job).commit().await {
            assert_eq!(
                error.name(),
                Some(oncewire_client::ErrorName::Stale),
                "{error}"
            );
        }
    }
}

/// Completes each job of the subscription `jobs` in turn, but hangs at the job `fatal`.
async fn work_until_fatal(builder: Builder) {
    let client = builder.connect().await.unwrap();
    let mut jobs = client.subscribe("jobs", 8).await.unwrap();
    loop {
        let job = jobs.next().await.unwrap();
        if job.message().text() == Some("fatal") {
            // The other jobs of its record arrive before the answer to a later request.
            client.join("nowhere").await.unwrap();
            reach("fatal", "fatal");
        }
        job.complete().await.unwrap();
    }
}
