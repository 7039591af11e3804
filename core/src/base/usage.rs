//! Lets simulators compare what a node stores with its configured limits.

use alloc::vec::Vec;

/// One kind of data that a node stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageRow {
    /// What is stored. Amounts count items, or bytes if the name says so. A name that starts with "worst"
    /// refers to the peer with the highest amount.
    pub name: &'static str,
    /// Current amount.
    pub used: usize,
    /// Maximum amount, derived from the config and the protocol's constants.
    pub limit: usize,
}

/// The current size and limit of everything that a node stores; see `Node::usage`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    rows: Vec<UsageRow>,
}

impl Usage {
    pub(crate) fn row(&mut self, name: &'static str, used: usize, limit: usize) {
        self.rows.push(UsageRow { name, used, limit });
    }

    /// Returns all rows. They are always the same, in the same order.
    pub fn rows(&self) -> &[UsageRow] {
        &self.rows
    }

    /// Returns the rows that exceed their limit. Any such row is a bug in the node.
    pub fn exceeded(&self) -> impl Iterator<Item = &UsageRow> {
        self.rows.iter().filter(|row| row.used > row.limit)
    }
}
