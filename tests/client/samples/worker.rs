use oncewire_client::{Client, ErrorName};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?).connect().await?;
    let mut jobs = client.subscribe("shouting", 1).await?;
    loop {
        let job = jobs.next().await?;
        let Some(task) = job.message().text() else {
            if let Err(error) = job.with_reason("the task is not text").dead_letter().await {
                eprintln!("the attempt has failed: {error}");
            }
            continue;
        };
        let result = tokio::select! {
            result = shout(task) => result,
            () = job.cancelled() => continue,
        };
        match client.transaction().publish("results", result.as_str()).complete(&job).commit().await {
            Ok(_) => println!("{result}"),
            Err(error) if error.name() == Some(ErrorName::Stale) => println!("another worker took over"),
            Err(error) => eprintln!("the attempt has failed: {error}"),
        }
    }
}

/// Stands in for the real work.
async fn shout(task: &str) -> String {
    task.to_uppercase()
}
