//! Memory use of the channels, for simulators.

use super::{Messaging, RECEIVE_WINDOW};
use crate::base::Usage;

macro_rules! channel_usage {
    ($($field:ident)+) => {
        /// Memory use of one channel.
        #[derive(Clone, Copy, Debug, Default)]
        pub(super) struct ChannelUsage {
            $(pub(super) $field: usize,)+
        }

        impl ChannelUsage {
            /// Keeps the larger value of each field.
            fn grow(&mut self, other: &Self) {
                $(self.$field = self.$field.max(other.$field);)+
            }
        }
    };
}

channel_usage! {
    inbox_messages inbox_bytes reassembly_fragments reassembly_bytes received_requests
    waiting waiting_bytes under_way open_requests replies reply_bytes
}

impl Messaging {
    pub(crate) fn usage(&self, usage: &mut Usage) {
        let limits = &self.limits;
        let mut worst = ChannelUsage::default();
        let mut reassembly = 0_usize;
        for peer in self.peers.values() {
            let mut channel = ChannelUsage::default();
            peer.receiver.count(&mut channel);
            peer.sender.count(&mut channel);
            reassembly += channel.reassembly_bytes;
            worst.grow(&channel);
        }
        let max_reassembly = limits.window_bytes + 2 * limits.max_message;
        usage.row("channels", self.peers.len(), limits.peers);
        usage.row("absent members", self.absent.len(), limits.peers);
        usage.row(
            "worst inbox messages",
            worst.inbox_messages,
            limits.queue_messages,
        );
        usage.row("worst inbox bytes", worst.inbox_bytes, limits.window_bytes);
        usage.row(
            "worst reassembly pieces",
            worst.reassembly_fragments,
            2 * RECEIVE_WINDOW,
        );
        usage.row("worst reassembly bytes", worst.reassembly_bytes, max_reassembly);
        usage.row(
            "reassembly bytes",
            reassembly,
            max_reassembly.saturating_mul(limits.peers),
        );
        usage.row(
            "worst received requests",
            worst.received_requests,
            limits.open_requests,
        );
        // Messages in flight return to the queue if the peer has lost its state.
        usage.row(
            "worst send queue",
            worst.waiting,
            limits.send_queue + limits.window_messages,
        );
        let bytes = limits.send_queue_bytes.saturating_add(limits.window_bytes);
        usage.row("worst send queue bytes", worst.waiting_bytes, bytes);
        usage.row(
            "worst messages under way",
            worst.under_way,
            limits.window_messages,
        );
        usage.row("worst open requests", worst.open_requests, limits.open_requests);
        usage.row(
            "worst replies",
            worst.replies,
            limits.reply_messages + limits.open_requests,
        );
        usage.row("worst reply bytes", worst.reply_bytes, limits.reply_bytes);
        self.leftovers.usage(limits, usage);
    }
}
