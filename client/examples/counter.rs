//! Counts exactly once: after an *outcome unknown*, the request is retried with the same id. Needs a cluster with a
//! namespace `shop`; try killing its servers while this runs.

use understudy_client::{Class, Client, Error, Namespace, Written};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::connect(["http://127.0.0.1:7420", "http://127.0.0.1:7430"]).await?;
    let shop = client.namespace("shop");
    for _ in 0..1_000 {
        let counted = count(&shop).await?;
        println!("{:?} (again: {})", counted.counter(), counted.duplicate);
    }
    Ok(())
}

async fn count(shop: &Namespace) -> Result<Written, Error> {
    let id = shop.session().next_request_id();
    loop {
        let add = shop.add("visits", "total", 1).request_id(id);
        match add.await {
            // The request may have run. A retry with the same id returns its one outcome.
            Err(error @ Error::OutcomeUnknown { .. }) => eprintln!("retrying: {error}"),
            // The request did not run, and can be retried.
            Err(error) if error.class() == Class::Unavailable => eprintln!("waiting: {error}"),
            other => return other,
        }
    }
}
