//! Holders of one lock.

use super::numbers::Token;
use super::table::Holder;
use alloc::collections::BTreeMap;

/// Holders of one lock by token, in the order of their grants.
///
/// No operation may visit all holders: one process can hold a read lock ten thousand times and then fail.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Holders {
    /// Nearly all locks have one holder. Without a tree, it takes a tenth of the memory.
    first: Option<(Token, Holder)>,
    rest: BTreeMap<Token, Holder>,
    /// Sum of the units of all holders.
    units: u64,
}

#[cfg(test)]
std::thread_local! {
    /// Number of holders that this thread has iterated over. Tests measure the work by it.
    pub(super) static VISITS: core::cell::Cell<u64> = const { core::cell::Cell::new(0) };
}

impl Holders {
    pub(super) fn get(&self, token: Token) -> Option<&Holder> {
        match &self.first {
            Some((first, holder)) if *first == token => Some(holder),
            _ => self.rest.get(&token),
        }
    }

    /// Changes a holder.
    pub(super) fn change(&mut self, token: Token, change: impl FnOnce(&mut Holder)) {
        let holder = match &mut self.first {
            Some((first, holder)) if *first == token => Some(holder),
            _ => self.rest.get_mut(&token),
        };
        if let Some(holder) = holder {
            self.units -= u64::from(holder.units);
            change(holder);
            self.units += u64::from(holder.units);
        }
    }

    pub(super) fn first(&self) -> Option<(Token, &Holder)> {
        self.iter().next()
    }

    pub(super) fn last_token(&self) -> Option<Token> {
        let last = self.rest.last_key_value().map(|(&token, _)| token);
        last.or(self.first.as_ref().map(|&(token, _)| token))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Token, &Holder)> + Clone {
        let first = self.first.iter().map(|(token, holder)| (*token, holder));
        let all = first.chain(self.rest.iter().map(|(&token, holder)| (token, holder)));
        #[cfg(test)]
        let all = all.inspect(|_| VISITS.set(VISITS.get() + 1));
        all
    }

    /// Adds a holder. Its token has to be higher than all others.
    pub(super) fn push(&mut self, token: Token, holder: Holder) {
        self.units += u64::from(holder.units);
        if self.first.is_none() {
            self.first = Some((token, holder));
        } else {
            self.rest.insert(token, holder);
        }
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<Holder> {
        let removed = match self.first.take_if(|(first, _)| *first == token) {
            Some((_, holder)) => {
                self.first = self.rest.pop_first();
                holder
            }
            None => self.rest.remove(&token)?,
        };
        if self.rest.is_empty() {
            // An empty tree keeps the memory of its last entries.
            self.rest = BTreeMap::new();
        }
        self.units -= u64::from(removed.units);
        debug_assert!(self.first.is_some() || self.rest.is_empty());
        Some(removed)
    }

    pub(super) const fn units(&self) -> u64 {
        self.units
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.first.is_none()
    }
}
