//! Tests the count of attempts against a real Postgres.

use crate::database::{Database, Message, to_millis};
use crate::fence::new_database;
use quorate::AlarmQuery;
use std::time::{Duration, SystemTime};

#[tokio::test]
async fn message_is_parked_after_three_attempts_that_never_finish() {
    let db = Database::connect(&new_database("attempts").await).await.unwrap();
    let mut room = db.load("lobby".into(), 1).await.unwrap();
    let poison = Message {
        id: "poison".into(),
        text: "hi".into(),
        due: 1000,
        number: None,
    };
    db.save(&mut room, &[poison]).await.unwrap();

    let query = AlarmQuery::new(None, SystemTime::UNIX_EPOCH + Duration::from_secs(3600));
    let mut attempts = Vec::new();
    while let Some(alarm) = db.alarms(query.clone()).await.unwrap().pop() {
        let now = to_millis(alarm.at);
        assert!(db.begin_attempt(&room, now - 1).await.unwrap().is_empty());

        if !db.begin_attempt(&room, now).await.unwrap().is_empty() {
            attempts.push(now);
        }
    }

    assert_eq!(attempts.len(), 3);
    assert!(attempts.is_sorted_by(|earlier, later| later - earlier >= 20_000));
    assert_eq!(db.find(&room, &["poison"]).await.unwrap()[0].number, None);
}
