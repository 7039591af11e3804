//! The messages whose outcomes the application awaits.

use super::frame::CallResult;
use crate::base::{DeliveryError, NodeId, RisingMap};
use crate::event::{Event, MessageId};
use crate::outbox::Context;

/// The receivers of a message that have no outcome yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Receivers {
    One(NodeId),
    /// Their number, for a broadcast that has departed.
    Many(usize),
}

/// Creates the events of messages. A cancelled message has no entry, and so no further event.
#[derive(Debug, Default)]
pub(super) struct Outcomes(RisingMap<MessageId, Receivers>);

impl Outcomes {
    pub(super) fn expect(&mut self, cx: &mut Context<'_>, id: MessageId, receivers: Receivers) {
        match receivers {
            Receivers::Many(0) => finish(cx, id, Ok(())),
            _ => drop(self.0.insert(id, receivers)),
        }
    }

    pub(super) fn depart(&self, cx: &mut Context<'_>, id: MessageId) {
        debug_assert!(self.0.contains_key(&id), "a cancelled cast leaves its queue");
        cx.events.push_back(Event::Departed(id));
    }

    /// Reports the outcome at one receiver, and the end of the message after the last receiver.
    pub(super) fn report(&mut self, cx: &mut Context<'_>, id: MessageId, from: NodeId, result: CallResult) {
        let Some(receivers) = self.0.get_mut(&id) else {
            return;
        };
        cx.events.push_back(Event::Outcome { id, from, result });
        match receivers {
            Receivers::Many(open @ 2..) => *open -= 1,
            Receivers::One(_) | Receivers::Many(_) => {
                self.0.remove(&id);
                finish(cx, id, Ok(()));
            }
        }
    }

    pub(super) fn cancel(&mut self, id: MessageId) -> Option<Receivers> {
        self.0.remove(&id)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

pub(super) fn finish(cx: &mut Context<'_>, id: MessageId, result: Result<(), DeliveryError>) {
    cx.events.push_back(Event::Finished { id, result });
}
