//! Tests of lists whose answers have several pages.

use super::*;
use crate::locks::{LockCursor, LockPage, PagePart};

fn cursor(place: u64) -> Option<LockCursor> {
    Some(LockCursor {
        key: Key::new("a").unwrap(),
        is_waiter: false,
        place: (place, 0),
    })
}

/// Returns the number of pages that the only call at this time asks for.
fn pages_asked(client: &mut Client, millis: u64) -> u8 {
    match timeout(client, millis).calls[..] {
        [LockCall::List { pages, .. }] => pages,
        ref calls => panic!("{calls:?}"),
    }
}

/// Continues a listing, and returns the number of pages that the client asks for.
fn list(client: &mut Client, millis: u64) -> (LockId, u8) {
    let id = client.list(at(millis), LockFilter::new(), cursor(0), at(millis + 5000));
    (id.unwrap(), pages_asked(client, millis))
}

/// Returns one of `count` pages. Its cursor is the sum of `answer` and `index`.
fn page(id: LockId, answer: u32, index: u8, count: u8) -> LockReply {
    LockReply::Page {
        request: RequestNumber(id.0),
        page: ending_at(u64::from(answer) + u64::from(index)),
        part: PagePart {
            answer,
            index,
            has_more: index + 1 < count,
        },
    }
}

fn ending_at(place: u64) -> LockPage {
    LockPage {
        rows: Vec::new(),
        next: cursor(place),
    }
}

fn listed(id: LockId, place: u64) -> [LockEvent; 1] {
    let page = ending_at(place);
    [LockEvent::Listed { id, page }]
}

#[test]
fn pages_of_one_answer_are_joined_in_any_order() {
    let mut client = client();
    let (id, _) = list(&mut client, 0);
    for (answer, index) in [(100, 2), (100, 0), (100, 0), (200, 1)] {
        assert_eq!(handle_reply(&mut client, 1, &page(id, answer, index, 3)), []);
    }
    assert_eq!(
        handle_reply(&mut client, 1, &page(id, 100, 1, 3)),
        listed(id, 102)
    );
}

#[test]
fn list_ends_before_a_lost_page() {
    let mut client = client();
    let (id, pages) = list(&mut client, 0);
    client.on_direct_reply(at(1), raft_id(1), &page(id, 100, 0, 5));
    for index in [0, 1, 3] {
        handle_reply(&mut client, 1, &page(id, 100, index, 5));
    }
    assert_eq!(timeout(&mut client, 25), Actions::default());
    assert_eq!(timeout(&mut client, 26).events, listed(id, 101));
    assert_eq!(list(&mut client, 26).1, pages / 2);
}

#[test]
fn gap_before_the_last_page_costs_only_a_round_trip() {
    let mut client = client();
    let (id, _) = list(&mut client, 0);
    client.on_direct_reply(at(1), raft_id(1), &page(id, 100, 0, 3));
    for index in [0, 2] {
        handle_reply(&mut client, 1, &page(id, 100, index, 3));
    }
    assert_eq!(timeout(&mut client, 5).events, listed(id, 100));
}

#[test]
fn lost_first_page_is_requested_alone() {
    let mut client = client();
    let (id, _) = list(&mut client, 0);
    client.on_direct_reply(at(1), raft_id(1), &page(id, 100, 1, 3));
    handle_reply(&mut client, 1, &page(id, 100, 1, 3));
    assert_eq!(pages_asked(&mut client, 26), 1);

    assert_eq!(handle_reply(&mut client, 27, &page(id, 100, 2, 3)), []);
    assert_eq!(
        handle_reply(&mut client, 27, &page(id, 200, 0, 1)),
        listed(id, 200)
    );
}

#[test]
fn one_list_at_a_time_asks_for_several_pages() {
    let mut client = client();
    let (first, pages) = list(&mut client, 0);
    assert_eq!((pages, list(&mut client, 0).1), (8, 1));

    client.release(at(1), first, &mut Actions::default()).unwrap();
    assert_eq!(list(&mut client, 1).1, 8);
}

#[test]
fn number_of_pages_follows_the_delay() {
    let mut client = client();
    let mut now = 0;
    let mut sizes = Vec::new();
    for (pause, took) in [
        (0, 2),
        (0, 2),
        (0, 2),
        (0, 2),
        (0, 2),
        (0, 20),
        (0, 30),
        (0, 30),
        (1000, 2),
    ] {
        now += pause;
        let (id, pages) = list(&mut client, now);
        sizes.push(pages);

        now += took;
        for index in 0..pages {
            handle_reply(&mut client, now, &page(id, 100, index, pages));
        }
    }
    assert_eq!(sizes, [8, 16, 32, 64, 128, 128, 128, 64, 8]);
}
