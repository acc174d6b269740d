use super::line::{Line, LineMarker, Ticket};
use super::*;
use crate::RunId;
use crate::payload::{Init, Mode, Stored};

fn watched(key: &[u8]) -> Object {
    Object { table: "ns/t".into(), key: key.into() }
}

fn image_of(rest: Rest) -> Image {
    let init = Init {
        root: InstanceId(7),
        cursor: Some(SeqNum(1)),
        function: crate::FunctionName::recorded("ns.f"),
        version: [2; 32],
        input: Stored::Inline(vec![3]),
        fingerprint: 4,
        mode: Mode::Halfmoon,
        read_only: false,
        keeps_result: true,
        trace: None,
        seed: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: None,
    };
    let failures =
        Failures { attempts: 3, count: 2, first_ns: 9, error: "away".to_owned(), undo_ns: None };
    Image {
        init,
        run: RunId(5),
        engine: NodeId(6),
        declared_at: SeqNum(1),
        chosen_version: Some(SeqNum(8)),
        needs: vec![SeqNum(1), SeqNum(8), SeqNum(1)],
        now_ns: 10,
        rest,
        carried: Carried {
            journals: vec![1, 2],
            cancellation: Cancellation::Asked,
            failures,
            ..Carried::default()
        },
    }
}

#[test]
fn an_image_is_parsed_unchanged_and_an_incomplete_one_is_refused() {
    let waiting = Rest::Waiting { objects: vec![watched(b"k")], deadline_ns: Some(11) };
    for rest in [waiting, Rest::Retrying { at_ns: 11 }, Rest::Parked, Rest::InLine { since_ns: 4 }]
    {
        let image = image_of(rest);
        let bytes = image.encode();
        assert_eq!(Image::decode(&bytes), Ok(image));
        assert!((0..bytes.len()).all(|len| Image::decode(&bytes[..len]).is_err()));
    }
}

#[test]
fn a_timer_is_parsed_unchanged_with_and_without_a_time_for_undo_calls() {
    for undo_ns in [None, Some(4)] {
        let mut image = image_of(Rest::Waiting { objects: Vec::new(), deadline_ns: Some(11) });
        image.carried.failures.undo_ns = undo_ns;
        image.carried.timer = Some(Timer { named_ns: 1, until_ns: 2, left_ns: 3 });
        assert_eq!(Image::decode(&image.encode()), Ok(image));
    }
}

#[test]
fn an_image_names_each_of_its_objects_once() {
    let objects = vec![watched(b"k"), watched(b"other"), watched(b"k")];
    let image = image_of(Rest::Waiting { objects, deadline_ns: None });
    let keys: Vec<_> = image.other_objects().into_iter().map(|object| object.key).collect();

    assert_eq!(keys.iter().map(|key| key[0]).collect::<Vec<_>>(), [DUE, NEED, NEED, WATCH, WATCH]);
    assert_eq!(Due::parse(&keys[0]), Some(Due { at_ns: u64::MAX, ..image.due() }));
    assert_eq!([needed(&keys[1]), needed(&keys[2])], [Some(SeqNum(1)), Some(SeqNum(8))]);
    let of_k = watchers(&marker(&watched(b"k")).key);
    let watching: Vec<_> = keys.iter().filter(|key| key.starts_with(&of_k)).collect();
    assert_eq!(watching.iter().map(|key| watcher(key)).collect::<Vec<_>>(), [Some(InstanceId(7))]);
}

#[test]
fn the_keys_of_a_queue_sort_by_time() {
    let queue = Queue::of(State::Retrying, "ns.f");
    let key = |at_ns, root| Due { queue, at_ns, root: InstanceId(root), engine: NodeId(1) }.key();
    let keys = [key(255, 9), key(256, 1), key(u64::MAX, 0)];
    assert!(keys.is_sorted() && keys.iter().all(|key| key.starts_with(&queue.prefix())));
}

#[test]
fn the_keys_of_a_line_sort_like_its_entrants_and_are_parsed_unchanged() {
    let line = Line::new(Line::hash_of_queue("ns", "q"), b"key");
    let standings = [(true, 256), (false, 255), (false, 256)].map(|(is_admitted, number)| {
        Ticket { is_admitted, ..Ticket::new(line) }.standing(InstanceId(9), SeqNum(number))
    });
    assert!(standings.is_sorted() && standings.map(line::Standing::key).is_sorted());
    assert_eq!(line::Standing::parse(&standings[0].key()), Some(standings[0]));
    assert_eq!(Line::of_object(&line.object().key), Some(line));

    let markers = [LineMarker::at_once(line, SeqNum::MAX), LineMarker::timer(line, 1)];
    assert!(markers.map(|marker| marker.object().key).is_sorted());
    assert_eq!(markers.map(|marker| LineMarker::parse(&marker.object().key)), markers.map(Some));
}

#[test]
fn a_request_is_parsed_unchanged_and_an_empty_value_differs_from_none() {
    let until = Until { table: "t", key: b"k", seen: digest(Some(b"")) };
    for length_ns in [None, Some(2)] {
        let request = Request { conditions: vec![until], deadline_ns: Some(1), length_ns };
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    assert_ne!(until.seen, digest(None));

    let too_many = Request { conditions: vec![until; CONDITIONS_MAX + 1], ..Request::default() };
    assert!(Request::decode(&too_many.encode()).is_err());
}
