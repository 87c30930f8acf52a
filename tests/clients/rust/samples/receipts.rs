use oncewire_client::{Acknowledge, Client, FileStore};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .store(FileStore::open("receipts-session")?)
        .acknowledge(Acknowledge::Processed)
        .connect()
        .await?;
    client.join("payments").await?;
    println!("waiting for payments");
    loop {
        let payment = client.next_message().await?;
        let Ok(amount) = payment.json::<u32>() else {
            eprintln!("skipped a malformed payment");
            payment.processed();
            continue;
        };
        let receipt = format!("received {amount}");
        let transaction = client.transaction().publish("receipts", receipt);
        transaction.processed(&payment).commit().await?;
    }
}
