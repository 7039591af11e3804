//! Generates faults from a seed and injects them. `lab/chaos/README.md` describes each kind.

use super::dns::Mode;
use super::history::{Event, History, now};
use super::hosts::Hosts;
use super::network::{self, Link};
use super::{HOSTS, note};
use clap::ValueEnum;
use quorate_proxy::Admission;
use std::fmt;
use std::thread::sleep;
use std::time::Duration;

const LOSS_PERCENT: u8 = 10;
const MAX_REPLICAS: usize = 50;

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(super) enum Kind {
    Kill,
    Pause,
    Isolate,
    Split,
    Deaf,
    Mute,
    OneLink,
    Loss,
    Rolling,
    Hasty,
    DnsSilent,
    DnsError,
    DnsEmpty,
    DnsStale,
    // The remaining kinds need a witness.
    WitnessCrash,
    WitnessCut,
    WitnessSlow,
    WitnessFreeze,
    WitnessReset,
    WitnessRefuse,
    WitnessLocked,
    WitnessStandby,
    WitnessRestored,
    Grow,
    Zero,
    Surge,
    Replace,
    KillMost,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    Leader,
    Holder,
    Any,
}

#[derive(Debug, PartialEq)]
pub(super) struct Fault {
    kind: Kind,
    pub(super) target: Target,
    /// Order in which hosts are hit, after the target.
    order: [usize; HOSTS],
    new_address: bool,
    length: Duration,
    /// Time until the next fault.
    calm: Duration,
}

/// Returns an endless sequence of faults, in which every kind occurs once before any is repeated.
pub(super) fn draw(seed: u64, kinds: &[Kind]) -> impl Iterator<Item = Fault> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut deck = Vec::new();

    std::iter::from_fn(move || {
        if deck.is_empty() {
            deck = kinds.to_vec();
            rng.shuffle(&mut deck);
        }
        let kind = deck.pop()?;

        let mut order = std::array::from_fn(|host| host);
        rng.shuffle(&mut order);
        let length_ms = match kind {
            Kind::Kill => 100..5_000,
            Kind::Pause | Kind::WitnessCrash | Kind::WitnessCut => 1_000..15_000,
            Kind::WitnessSlow | Kind::WitnessRefuse | Kind::WitnessLocked | Kind::WitnessStandby => {
                5_000..20_000
            }
            Kind::Loss | Kind::Grow => 5_000..10_000,
            Kind::Replace | Kind::WitnessRestored => 10_000..30_000,
            Kind::DnsSilent | Kind::DnsError | Kind::DnsEmpty | Kind::DnsStale => 3_000..6_000,
            _ => 2_000..10_000,
        };

        Some(Fault {
            kind,
            target: rng.choice([Target::Leader, Target::Holder, Target::Any])?,
            order,
            new_address: rng.bool(),
            length: Duration::from_millis(rng.u64(length_ms)),
            calm: Duration::from_millis(rng.u64(2_000..5_000)),
        })
    })
}

fn describe(kind: &str, hosts: &[usize]) -> String {
    match hosts {
        [host] => format!("{kind} host {host}"),
        [first, second] => format!("{kind} hosts {first} and {second}"),
        [first, second, third] => format!("{kind} hosts {first}, {second} and {third}"),
        _ => format!("{kind} all hosts"),
    }
}

impl Kind {
    pub(super) const fn needs_witness(self) -> bool {
        self as u8 >= Self::WitnessCrash as u8
    }

    /// Returns the links that this fault cuts if it hits these hosts.
    fn cuts(self, hit: &[usize]) -> Vec<Link> {
        let is_cut = |(from, to): &Link| match self {
            Self::Isolate | Self::Split | Self::Replace => hit.contains(from) != hit.contains(to),
            Self::Deaf => hit.contains(to),
            Self::Mute => hit.contains(from),
            Self::OneLink => hit == [*to, *from],
            _ => false,
        };
        let links = (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to)));
        links.filter(|(from, to)| from != to).filter(is_cut).collect()
    }
}

impl Fault {
    /// Makes the fault hit hosts 0 and 1 before the others.
    pub(super) fn aim_at_two_voters(&mut self) {
        self.order.sort_by_key(|&host| host >= 2);
        if self.target == Target::Holder {
            self.target = Target::Any;
        }
    }

    /// Injects the fault, heals it, and waits until the next one is due.
    pub(super) fn inject(mut self, hosts: &mut Hosts<'_>, history: &History) -> anyhow::Result<()> {
        let target = match self.target {
            Target::Leader => hosts.leader(),
            Target::Holder => hosts.next_holder(),
            Target::Any => None,
        };

        // The sort is stable, so the target moves to the front and the other hosts keep their order.
        self.order.sort_by_key(|&host| Some(host) != target);
        let hit = match self.kind {
            Kind::Loss | Kind::Rolling | Kind::Hasty => &self.order[..],
            Kind::WitnessCut => &self.order[..1],
            Kind::Replace | Kind::KillMost => &self.order[..3],
            kind if kind.needs_witness() => &self.order[..],
            Kind::Split | Kind::OneLink => &self.order[..2],
            _ => &self.order[..1],
        };

        let kind = self.kind.to_string();
        let cuts = self.kind.cuts(hit);
        let seconds = (now() - history.start).as_secs_f64();
        note(format_args!("{seconds:6.1} s  {}", describe(&kind, hit)));
        history.push(Event::Fault {
            kind,
            hosts: hit.to_vec(),
            cuts: cuts.clone(),
        });

        self.apply(hosts, hit, &cuts)?;

        history.push(Event::Healed);
        sleep(self.calm);
        Ok(())
    }

    /// Applies the fault to the hosts in `hit`, and returns once it has been healed.
    fn apply(&self, hosts: &mut Hosts<'_>, hit: &[usize], cuts: &[Link]) -> anyhow::Result<()> {
        match self.kind {
            Kind::Kill | Kind::KillMost => {
                for &host in hit {
                    hosts.kill(host)?;
                }
                sleep(self.length);
                for &host in hit {
                    hosts.start(host, self.new_address)?;
                }
            }
            Kind::Pause => hosts.pause(hit[0], self.length)?,
            Kind::Isolate | Kind::Split | Kind::Deaf | Kind::Mute | Kind::OneLink => self.filter(cuts, 0)?,
            Kind::Loss => self.filter(&[], LOSS_PERCENT)?,
            Kind::Rolling | Kind::Hasty => {
                for &host in hit {
                    hosts.stop([host])?;
                    hosts.start(host, self.new_address)?;
                    if self.kind == Kind::Rolling {
                        hosts.wait_until_ready(host)?;
                    }
                }
            }
            Kind::DnsSilent => self.break_dns(Mode::Silent, hosts)?,
            Kind::DnsError => self.break_dns(Mode::Error, hosts)?,
            Kind::DnsEmpty => self.break_dns(Mode::Fixed(Vec::new()), hosts)?,
            Kind::DnsStale => self.break_dns(Mode::Fixed(hosts.dns.addresses()), hosts)?,
            Kind::WitnessCrash => hosts.crash_witness(self.length)?,
            Kind::WitnessCut => {
                network::cut_witness(hit)?;
                sleep(self.length);
                network::cut_witness(&[])?;
            }
            Kind::WitnessSlow => {
                // The delay is 1.25 to 5 s. The leader restarts in the middle of it.
                hosts.witness()?.proxy().delay(self.length / 4);
                sleep(self.length / 2);
                if self.target == Target::Leader {
                    hosts.stop([hit[0]])?;
                    hosts.start(hit[0], self.new_address)?;
                }
                sleep(self.length / 2);
                hosts.witness()?.proxy().delay(Duration::ZERO);
            }
            Kind::WitnessFreeze => {
                hosts.witness()?.proxy().freeze();
                sleep(self.length);
                hosts.witness()?.proxy().reset();
            }
            Kind::WitnessReset => hosts.witness()?.proxy().reset(),
            Kind::WitnessRefuse => {
                let admission = if self.new_address {
                    Admission::Refuse
                } else {
                    Admission::Ignore
                };
                hosts.witness()?.proxy().admit_new(admission);
                sleep(self.length);
                hosts.witness()?.proxy().admit_new(Admission::Pass);
            }
            Kind::WitnessLocked => {
                let mut client = hosts.witness()?.lock_table(self.length.as_secs_f64())?;
                sleep(self.length * 9 / 10);
                hosts.count_sessions()?;
                anyhow::ensure!(client.wait()?.success(), "failed to lock the witness table");
            }
            Kind::WitnessStandby => {
                hosts.witness()?.require_standby(true)?;
                sleep(self.length);
                hosts.count_sessions()?;
                hosts.witness()?.require_standby(false)?;
            }
            Kind::WitnessRestored => hosts.run_staging(self.length)?,
            Kind::Grow => {
                hosts.start_extras(hit, MAX_REPLICAS - HOSTS)?;
                sleep(self.length);
                self.scale_down(hosts, &hit[..HOSTS - 1])?;
            }
            Kind::Zero => self.scale_down(hosts, hit)?,
            Kind::Surge => {
                hosts.change_max_ttl();
                let (old, last) = hit.split_at(HOSTS - 1);

                // The host is about to get a new address, so its extra agents must stop before it restarts.
                hosts.start_extras(last, HOSTS)?;
                sleep(self.length);

                hosts.stop(old.iter().copied())?;
                for &host in old {
                    hosts.start(host, true)?;
                }
                self.scale_down(hosts, last)?;
            }
            Kind::Replace => {
                network::filter(cuts, 0)?;
                hosts.start_extras(&self.order[hit.len()..], hit.len())?;
                self.filter(cuts, 0)?;
                hosts.stop_with_extras(&[])?;
            }
        }

        Ok(())
    }

    /// Stops these hosts and all extra agents at once, then restarts the hosts at new addresses.
    fn scale_down(&self, hosts: &mut Hosts<'_>, stopped: &[usize]) -> anyhow::Result<()> {
        hosts.stop_with_extras(stopped)?;
        sleep(self.calm);
        stopped.iter().try_for_each(|&host| hosts.start(host, true))
    }

    fn filter(&self, cuts: &[Link], loss_percent: u8) -> anyhow::Result<()> {
        network::filter(cuts, loss_percent)?;
        sleep(self.length);
        network::filter(&[], 0)
    }

    /// Also moves a host to a new address, because members that already know each other don't need DNS.
    fn break_dns(&self, mode: Mode, hosts: &mut Hosts<'_>) -> anyhow::Result<()> {
        hosts.dns.set_mode(mode);
        hosts.stop([self.order[0]])?;
        hosts.start(self.order[0], true)?;
        sleep(self.length);
        hosts.dns.set_mode(Mode::Correct);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_decides_faults_and_all_kinds_occur() {
        let kinds = Kind::value_variants();
        let round = |seed| draw(seed, kinds).take(kinds.len()).collect::<Vec<_>>();
        assert_eq!(round(1), round(1));
        assert_ne!(round(1), round(2));
        assert!(
            kinds
                .iter()
                .all(|&kind| round(1).iter().any(|fault| fault.kind == kind))
        );
    }

    #[test]
    fn cuts_have_direction_of_their_kind() {
        assert_eq!(Kind::Deaf.cuts(&[0]), [(1, 0), (2, 0), (3, 0), (4, 0)]);
        assert_eq!(Kind::Mute.cuts(&[0]), [(0, 1), (0, 2), (0, 3), (0, 4)]);
        assert_eq!(Kind::OneLink.cuts(&[3, 1]), [(1, 3)]);
        assert_eq!(Kind::Isolate.cuts(&[0]).len(), 8);
        assert_eq!(Kind::Split.cuts(&[0, 1]).len(), 12);
    }
}
