use super::super::Grade;
use super::super::files::tests::machine;
use super::*;

/// The address 10.9.0.1, as an adapter has it.
const MAPPED: &str = "0000:0000:0000:0000:0000:ffff:0a09:0001\n";
const LINK_LOCAL: &str = "fe80:0000:0000:0000:0e42:a1ff:fe5c:7a10\n";

/// The files of a ConnectX-6 Dx that has lost packets.
const MLX5: [(&str, &str); 13] = [
    ("sys/class/infiniband/mlx5_0/device/vendor", "0x15b3\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/state", "4: ACTIVE\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/rate", "100 Gb/sec (4X EDR)\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/link_layer", "Ethernet\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/gids/0", LINK_LOCAL),
    ("sys/class/infiniband/mlx5_0/ports/1/gids/1", MAPPED),
    ("sys/class/infiniband/mlx5_0/ports/1/gids/2", MAPPED),
    ("sys/class/infiniband/mlx5_0/ports/1/gid_attrs/types/0", "RoCE v2\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/gid_attrs/types/1", "IB/RoCE v1\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/gid_attrs/types/2", "RoCE v2\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/gid_attrs/ndevs/2", "ens1f0np0\n"),
    ("sys/class/infiniband/mlx5_0/ports/1/hw_counters/out_of_sequence", "17\n"),
    ("sys/class/net/ens1f0np0/mtu", "1500\n"),
];

/// The files of Soft-RoCE.
const RXE: [(&str, &str); 8] = [
    ("sys/class/infiniband/rxe0/parent", "eth0\n"),
    ("sys/class/infiniband/rxe0/ports/1/state", "4: ACTIVE\n"),
    ("sys/class/infiniband/rxe0/ports/1/rate", "10 Gb/sec (4X)\n"),
    ("sys/class/infiniband/rxe0/ports/1/link_layer", "Ethernet\n"),
    ("sys/class/infiniband/rxe0/ports/1/gids/0", MAPPED),
    ("sys/class/infiniband/rxe0/ports/1/gid_attrs/types/0", "RoCE v2\n"),
    ("sys/class/infiniband/rxe0/ports/1/gid_attrs/ndevs/0", "eth0\n"),
    ("sys/class/net/eth0/mtu", "9000\n"),
];

fn opened(names: &[&str]) -> OpenedDevices {
    Ok(names.iter().map(|name| (*name).to_owned()).collect())
}

/// The grades of all findings of a check.
fn grades(findings: &[Finding], check: &str) -> Vec<Grade> {
    findings.iter().filter(|found| found.check == check).map(|found| found.grade).collect()
}

#[test]
fn a_hardware_adapter_is_described_with_its_usable_address_and_packet_size() {
    let (_root, files) = machine(&MLX5);
    let ports = devices(&files);
    let found = findings(&ports, &opened(&["mlx5_0"]), Some([10, 9, 0, 1].into()), Transport::Auto);
    assert_eq!(grades(&found, "rdma device"), [Grade::Ok]);
    assert!(found[0].found.ends_with("on ens1f0np0: RoCE v2 at 10.9.0.1"), "{}", found[0].found);
    assert_eq!(grades(&found, "rdma library"), [Grade::Ok]);
    assert_eq!(grades(&found, "mtu"), [Grade::Note]);
    assert!(found[2].found.contains("packets of 1024 bytes"), "{}", found[2].found);
    assert_eq!(grades(&found, "listen"), [Grade::Ok]);

    let congestion = congestion(&files, &ports);
    assert!(congestion[0].found.contains("out_of_sequence 17"), "{congestion:?}");
}

#[test]
fn a_listen_address_without_adapter_and_a_library_without_devices_are_problems() {
    let (_root, files) = machine(&MLX5);
    let ports = devices(&files);
    let found = findings(&ports, &opened(&[]), Some([127, 0, 0, 1].into()), Transport::Auto);
    assert_eq!(grades(&found, "rdma library"), [Grade::Problem]);
    assert_eq!(grades(&found, "listen"), [Grade::Problem]);
    let found = findings(&ports, &Err("it does not load".to_owned()), None, Transport::Auto);
    assert_eq!(grades(&found, "rdma library"), [Grade::Problem]);
}

#[test]
fn a_software_adapter_causes_no_problems() {
    let (_root, files) = machine(&RXE);
    let ports = devices(&files);
    assert!(!is_expected(&ports, Transport::Auto));
    let found = findings(&ports, &Err("it does not load".to_owned()), None, Transport::Auto);
    assert_eq!(grades(&found, "rdma device"), [Grade::Note]);
    assert_eq!(grades(&found, "rdma library"), [Grade::Note]);
    assert_eq!(grades(&found, "mtu"), [Grade::Ok]);
    assert!(found[2].found.contains("packets of 4096 bytes"), "{}", found[2].found);
}

#[test]
fn the_finding_says_if_a_port_is_down_is_not_supported_or_has_no_address() {
    let cases = [
        ("state", "1: DOWN", Grade::Problem, "is DOWN"),
        ("link_layer", "Unknown", Grade::Note, "not supported"),
        ("../../node_type", "4: RNIC", Grade::Note, "iWARP is not supported"),
        ("gid_attrs/types/2", "IB/RoCE v1", Grade::Problem, "no RoCE v2 address"),
    ];
    for (file, content, grade, expected) in cases {
        let (root, files) = machine(&MLX5);
        let ports = root.path().join("sys/class/infiniband/mlx5_0/ports/1");
        std::fs::write(ports.join(file), content).unwrap();
        let found = findings(&devices(&files), &opened(&["mlx5_0"]), None, Transport::Auto);
        assert_eq!(grades(&found, "rdma device"), [grade], "{file}");
        assert!(found[0].found.contains(expected), "{}", found[0].found);
    }
}

#[test]
fn an_infiniband_port_is_described_with_its_partitions_errors_and_processors() {
    let infiniband = [
        ("sys/class/infiniband/mlx5_1/fw_ver", "20.39.1002"),
        ("sys/class/infiniband/mlx5_1/device/numa_node", "1"),
        ("sys/class/infiniband/mlx5_1/device/local_cpulist", "16-31"),
        ("sys/class/infiniband/mlx5_1/ports/1/state", "4: ACTIVE"),
        ("sys/class/infiniband/mlx5_1/ports/1/link_layer", "InfiniBand"),
        ("sys/class/infiniband/mlx5_1/ports/1/pkeys/0", "0x7fff"),
        ("sys/class/infiniband/mlx5_1/ports/1/pkeys/1", "0x0000"),
        ("sys/class/infiniband/mlx5_1/ports/1/pkeys/2", "0x8012"),
        ("sys/class/infiniband/mlx5_1/ports/1/counters/symbol_error", "3"),
        ("sys/devices/system/node/online", "0-1"),
    ];
    let (_root, files) = machine(&[&MLX5[..], &infiniband].concat());
    let (mut ports, ipoib) = (devices(&files), IpAddr::from([10, 8, 0, 1]));
    let check = |ports: &[Port]| {
        findings(ports, &opened(&["mlx5_0", "mlx5_1"]), Some(ipoib), Transport::Auto)
    };
    assert!(check(&ports)[1].change.as_ref().unwrap().contains("rdma_device to mlx5_1:1"));

    let route = Route {
        port: "mlx5_1".parse().unwrap(),
        gid_index: None,
        pkey_index: 2,
        packet_bytes: 4096,
    };
    add_infiniband_addresses(&mut ports, &[(ipoib, route)]);
    let found = check(&ports);
    assert_eq!(grades(&found, "listen"), [Grade::Ok]);
    assert!(found[1].found.contains("firmware 20.39.1002"), "{found:?}");
    assert!(found[1].found.ends_with("0x7fff, 0x8012, for lanes at 10.8.0.1"), "{found:?}");
    assert_eq!(congestion(&files, &ports)[1].found, "mlx5_1 port 1 has counted symbol_error 3");
    assert!(numa(&files, &ports)[0].change.as_ref().unwrap().contains("to one of 16-31"));
}

#[test]
fn ports_that_nodes_do_not_use_are_no_problem() {
    let problems = |files: &[(&str, &str)], listen: [u8; 4], transport| {
        let (_root, files) = machine(files);
        let found =
            findings(&devices(&files), &opened(&["mlx5_0"]), Some(listen.into()), transport);
        found.iter().filter(|found| found.grade == Grade::Problem).count()
    };
    let other = |link_layer, state| {
        [
            ("sys/class/infiniband/other/device/vendor", "0x15b3\n"),
            ("sys/class/infiniband/other/ports/1/link_layer", link_layer),
            ("sys/class/infiniband/other/ports/1/state", state),
        ]
    };

    let (unplugged, infiniband, efa) = (
        other("Ethernet", "1: DOWN"),
        other("InfiniBand", "4: ACTIVE"),
        other("Unknown", "4: ACTIVE"),
    );
    for other in [unplugged, infiniband, efa] {
        assert_eq!(problems(&other, [10, 9, 0, 1], Transport::Auto), 0, "{other:?}");
        assert_eq!(problems(&other, [10, 9, 0, 1], Transport::Rdma), 1, "{other:?}");
        assert_eq!(problems(&[&MLX5[..], &other].concat(), [10, 9, 0, 1], Transport::Rdma), 0);
    }
    assert_eq!(problems(&MLX5, [10, 0, 0, 1], Transport::Auto), 1);
    assert_eq!(problems(&MLX5, [10, 0, 0, 1], Transport::Tcp), 0);

    let with_certificates = |transport| problems(&MLX5, [10, 0, 0, 1], in_effect(transport, true));
    assert_eq!([Transport::Auto, Transport::Rdma].map(with_certificates), [0, 1]);
    assert_eq!(in_effect(Transport::Auto, false), Transport::Auto);
}

#[test]
fn missing_devices_and_garbled_files_still_give_findings() {
    let (_root, files) = machine(&[]);
    let found = findings(&devices(&files), &opened(&[]), None, Transport::Auto);
    assert_eq!(grades(&found, "rdma device"), [Grade::Note]);

    let broken: Vec<(&str, &str)> =
        MLX5.iter().map(|(path, _)| (*path, "\u{fffd}:-1\n\n")).collect();
    let (_root, files) = machine(&broken);
    let ports = devices(&files);
    assert_eq!(ports.len(), 1);
    assert!(!findings(&ports, &opened(&[]), None, Transport::Auto).is_empty());
    assert_eq!(congestion(&files, &ports).len(), 1);
}

#[test]
fn the_packet_size_leaves_room_for_headers_within_the_mtu() {
    let cases = [
        (351, None),
        (1119, Some(512)),
        (1120, Some(1024)),
        (4191, Some(2048)),
        (4192, Some(4096)),
    ];
    for (mtu, bytes) in cases {
        assert_eq!(packet_bytes(mtu), bytes, "{mtu}");
    }
}
