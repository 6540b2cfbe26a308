//! Tests the comparison of replicas while the primary changes.

use super::fake::{Fake, shop};
use understudy_client::{Error, Settings, v1};

#[tokio::test]
async fn only_the_primary_at_the_start_wins_a_tie() {
    for later_primary in [1, 2] {
        let fake = Fake::start().await;
        let (won, winners) = std::sync::mpsc::channel();
        // The second of two parts has a tie.
        fake.on_verify(move |request| {
            let is_first = request.after.is_none();
            let primary = if is_first { 1 } else { later_primary };
            if request.primary_wins && !is_first {
                assert_eq!(request.trusted_node, 1);
                won.send(primary).unwrap();
            }
            let replica = v1::verify_response::Copy {
                differing: u64::from(!is_first),
                ..Default::default()
            };
            Ok(v1::VerifyResponse {
                next: is_first.then(|| "k".into()),
                primary,
                pages: 1,
                copies: vec![replica],
                ..Default::default()
            })
        });
        let namespace = shop(&[&fake], Settings::default()).await;
        let result = namespace.verify_trusting_primary(0).await;
        let winners = Vec::from_iter(winners.try_iter());
        match later_primary {
            1 => assert!(result.unwrap().differs() && winners == [1]),
            _ => assert!(matches!(result, Err(Error::Refused(_))) && winners.is_empty()),
        }
    }
}
