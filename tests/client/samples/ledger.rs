use oncewire_client::{Acknowledge, Client, FileStore};
use redb::{Database, ReadableTable, TableDefinition};

/// One row: the balance, and the watermark of the last payment in it.
const LEDGER: TableDefinition<(), (u64, &str)> = TableDefinition::new("ledger");

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let database = Database::create("ledger.redb")?;
    let (mut balance, watermark) = match database.begin_write()?.open_table(LEDGER)?.get(())? {
        Some(row) => (row.value().0, Some(row.value().1.parse()?)),
        None => (0, None),
    };
    let client = Client::builder(std::env::var("CLIENT_URL")?)
        .store(FileStore::open("ledger-session")?)
        .acknowledge(Acknowledge::Processed)
        .watermark(watermark)
        .stop_on_session_loss()
        .connect()
        .await?;
    client.join("payments").await?;
    println!("balance {balance}");
    loop {
        let payment = client.next_message().await?;
        balance += payment.json::<u64>()?;
        let transaction = database.begin_write()?;
        transaction.open_table(LEDGER)?.insert((), (balance, &*payment.watermark().to_string()))?;
        transaction.commit()?;
        payment.processed();
        println!("balance {balance}");
    }
}
