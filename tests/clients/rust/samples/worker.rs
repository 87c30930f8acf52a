use oncewire_client::{Client, ErrorName};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("CLIENT_URL")?;
    let client = Client::builder(url).connect().await?;
    let mut jobs = client.subscribe("shouting", 1).await?;
    loop {
        let job = jobs.next().await?;
        let Some(task) = job.message().text() else {
            let job = job.with_reason("the task is not text");
            if let Err(error) = job.dead_letter().await {
                eprintln!("the attempt has failed: {error}");
            }
            continue;
        };
        let result = tokio::select! {
            result = shout(task) => result,
            () = job.cancelled() => continue,
        };
        let transaction = client.transaction().publish("results", result.as_str());
        match transaction.complete(&job).commit().await {
            Ok(_) => println!("{result}"),
            Err(error) if error.name() == Some(ErrorName::Stale) => {
                // The lease was lost.
                println!("another worker took over");
            }
            Err(error) => eprintln!("the attempt has failed: {error}"),
        }
    }
}

/// Stands in for the real work.
async fn shout(task: &str) -> String {
    task.to_uppercase()
}
