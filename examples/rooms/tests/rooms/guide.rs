//! The code of `docs/guide/database.md`, which [`tests`] runs against Postgres.

mod tests;

use quorate::messages::HandlerError;
use quorate::{Cluster, Lease, WorkError};
use sqlx::{PgPool, PgTransaction};
use std::time::Duration;
use tokio::time::timeout;

/// Begins a transaction in which no statement, and no pause between two statements, outlasts `limit`.
async fn begin_within(pool: &PgPool, limit: Duration) -> sqlx::Result<PgTransaction<'static>> {
    let set = "select set_config('statement_timeout', $1, true),
        set_config('idle_in_transaction_session_timeout', $1, true)";
    let millis = limit.as_millis().to_string();

    let mut transaction = pool.begin().await?;
    sqlx::query(set).bind(millis).execute(&mut *transaction).await?;
    Ok(transaction)
}

async fn roll_up_hourly(cluster: &Cluster, pool: &PgPool, limit: Duration) -> Result<(), WorkError> {
    let work = async |_due, _lease| {
        let mut transaction = begin_within(pool, limit).await?;
        sqlx::query("call roll_up()").execute(&mut *transaction).await?;
        transaction.commit().await
    };

    let job = cluster.job("jobs/rollup").every(Duration::from_secs(3600));
    job.timeout(limit).run(work).await
}

/// Stands for a call to a payment provider.
async fn charge(pool: &PgPool, account: i64, lease: &Lease) -> Result<(), HandlerError> {
    let insert = sqlx::query("insert into charges values ($1, $2)").bind(account);
    insert.bind(i64::try_from(lease.token())?).execute(pool).await?;
    Ok(())
}

async fn handle_payment(cluster: &Cluster, pool: &PgPool, account: i64) -> Result<(), HandlerError> {
    let lock = cluster.lock(format!("accounts/{account}"));
    lock.ttl(Duration::from_secs(3))
        .wait(Duration::from_secs(5))
        .run(async |lease| charge(pool, account, &lease).await)
        .await?
}

/// Adds an event to the tenant's outbox, as part of the transaction that causes it.
async fn publish(transaction: &mut PgTransaction<'_>, tenant: &str, body: &str) -> sqlx::Result<()> {
    let insert = "with next as (update tenants set last = last + 1 where name = $1 returning last)
        insert into outbox values ($1, (select last from next), $2)";
    let insert = sqlx::query(insert).bind(tenant).bind(body);
    insert.execute(&mut **transaction).await?;
    Ok(())
}

/// Stands for a call to the tenant's webhook.
async fn deliver(pool: &PgPool, tenant: &str, number: i64, body: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("insert into delivered (tenant, number, body) values ($1, $2, $3)");
    insert.bind(tenant).bind(number).bind(body).execute(pool).await?;
    Ok(())
}

/// Delivers the tenant's events in order, until its shard moves.
async fn relay(pool: &PgPool, tenant: String, lease: Lease) -> Result<(), HandlerError> {
    let oldest = "select number, body from outbox where tenant = $1 order by number limit 1";
    let remove = "delete from outbox where tenant = $1 and number = $2";

    while !lease.should_finish() {
        let event = sqlx::query_as::<_, (i64, String)>(oldest).bind(&tenant);
        let Some((number, body)) = event.fetch_optional(pool).await? else {
            let _ = timeout(Duration::from_secs(1), lease.finish_requested()).await;
            continue;
        };

        lease.check()?;
        deliver(pool, &tenant, number, &body).await?;
        let remove = sqlx::query(remove).bind(&tenant).bind(number);
        remove.execute(pool).await?;
    }
    Ok(())
}

async fn relay_all(cluster: &Cluster, pool: &PgPool, tenants: &[&str]) -> Result<(), WorkError> {
    let shards = cluster.named_shards("outbox", tenants);
    let shards = shards.finish_within(Duration::from_secs(5));
    shards.run(|tenant, lease| relay(pool, tenant, lease)).await
}

/// Lets the first replica on a new test database grant locks immediately.
async fn skip_first_wait(pool: &PgPool, row: &str) -> sqlx::Result<()> {
    let create = "create schema quorate;
        create table quorate.quorate_witness (name text primary key, record text not null)";
    sqlx::raw_sql(create).execute(pool).await?;

    let insert = sqlx::query("insert into quorate.quorate_witness values ($1, $2)");
    let insert = insert.bind(row).bind(quorate::witness::RELEASED);
    insert.execute(pool).await?;
    Ok(())
}
