use oncewire_client::{Client, Event};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .on_event(|event| {
            let Event::Gap { group, error, .. } = event else {
                return;
            };
            match (group, error) {
                (None, _) => println!("direct messages may be missing"),
                (Some(name), None) => println!("messages of {name} may be missing"),
                (Some(name), Some(error)) => println!("out of {name}: {error}"),
            }
        })
        .connect()
        .await?;
    client.join("news").await?;
    println!("waiting for news");
    loop {
        let message = client.next_message().await?;
        println!("{}", message.text().unwrap_or_default());
    }
}
