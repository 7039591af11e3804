//! Hundreds of members, on a lossy network or with metadata that keeps changing.

use crate::fixtures::replicas::to_bytes;
use crate::{ms, secs};
use quorate_sim::{Cluster, Config, Duration, Env, Idle, Link, Locks, Sim, config};
use std::future::pending;
use std::rc::Rc;

/// A simulation without checkers, which would take most of the time at this size.
fn network() -> Sim<Idle> {
    Sim::builder().link(link()).build_with(|_| Idle)
}

fn link() -> Link {
    Link::default().delay(ms(1) / 2, ms(1) / 2)
}

fn settings(members: &[Cluster]) -> Config {
    let seeds = members.iter().take(3).map(|seed| seed.local_addr().to_string());
    seeds.fold(config().locks(Locks::default()), Config::seed)
}

async fn start(count: usize) -> Vec<Cluster> {
    let env = Env::current();
    let mut members = Vec::new();
    for number in 0..count {
        members.push(env.start(settings(&members)).await.unwrap());
        env.sleep(if number < 3 { secs(2) } else { ms(20) }).await;
    }

    env.sleep(secs(10)).await;
    assert!(members.iter().all(|member| member.members().len() == count - 1));
    members
}

/// Returns the bytes that all members have sent, and their suspicions.
async fn totals(members: &[Cluster]) -> (u64, u64) {
    let mut totals = (0, 0);
    for member in members {
        let stats = member.stats().await.unwrap();
        totals.0 += stats.bytes_sent;
        totals.1 += stats.suspicions;
    }
    totals
}

/// Waits until `knows` is true for all members except the subject, which must take at most `limit`.
async fn await_news(
    members: &[Cluster],
    subject: &Cluster,
    limit: Duration,
    knows: impl Fn(&Cluster) -> bool,
) {
    let env = Env::current();
    let began = env.now();
    for member in members.iter().filter(|member| member.id() != subject.id()) {
        while !knows(member) {
            assert!(
                env.now() - began < limit,
                "{} has no news of {}",
                member.id(),
                subject.id()
            );
            env.sleep(ms(20)).await;
        }
    }
}

#[test]
fn lost_datagrams_cause_few_suspicions() {
    let mut sim = network();
    let members = sim.block_on(start(100));
    sim.set_link(link().loss(100));

    sim.block_on(async {
        let before = totals(&members).await;
        Env::current().sleep(secs(20)).await;
        let after = totals(&members).await;

        let rate = (after.0 - before.0) / 20 / 100;
        let suspicions = after.1 - before.1;
        println!("{rate} B/s for each member, {suspicions} suspicions");
        assert!(
            rate < 3_600 && suspicions < 20,
            "{rate} B/s, {suspicions} suspicions"
        );
    });
}

#[test]
fn join_and_departure_go_before_a_flood_of_metadata() {
    network().block_on(async {
        let env = Env::current();
        let members = start(200).await;
        for member in members.clone() {
            env.spawn(async move {
                let env = Env::current();
                env.sleep(ms(env.random() % 1_000)).await;
                for number in 0..60 {
                    member.set_metadata(to_bytes(number)).unwrap();
                    env.sleep(secs(1)).await;
                }
            });
        }
        env.sleep(secs(2)).await;

        let new = env.start(settings(&members)).await.unwrap();
        await_news(&members, &new, ms(1_200), |member| {
            member.member(new.id()).is_some()
        })
        .await;

        new.shutdown().await;
        await_news(&members, &new, secs(3), |member| {
            member.member(new.id()).is_none()
        })
        .await;
    });
}

#[test]
fn each_change_and_each_leaving_reaches_300_members_within_two_seconds() {
    network().block_on(async {
        let env = Env::current();
        let members: Rc<[Cluster]> = start(300).await.into();

        let mut changes = Vec::new();
        for number in 0..110 {
            let members = Rc::clone(&members);
            changes.push(env.spawn(async move {
                let subject = &members[3 + number];
                let value = to_bytes(number as u64);
                let is_leaving = number >= 100;
                if is_leaving {
                    linger(subject).await;
                } else {
                    subject.set_metadata(value.clone()).unwrap();
                }

                let knows = |member: &Cluster| {
                    let known = member.member(subject.id()).unwrap();
                    if is_leaving {
                        known.leaving
                    } else {
                        known.metadata == value
                    }
                };
                await_news(&members, subject, secs(2), knows).await;
            }));
            env.sleep(ms(200)).await;
        }

        for change in changes {
            change.await;
        }
    });
}

/// Begins a shutdown that a hung handler keeps from ending.
async fn linger(member: &Cluster) {
    let env = Env::current();
    let topic = member.byte_topic("hung");
    env.spawn(topic.serve(|_, _| pending()));
    topic.send(member.id(), &to_bytes(0)).await.unwrap();

    let member = member.clone();
    env.spawn(async move { member.shutdown_within(secs(60)).await });
}
