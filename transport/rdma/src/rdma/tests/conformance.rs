//! The RDMA transport keeps the contract of transports.

use halfmoon_transport::conformance::Site;

use super::*;

/// Makes the transports of a test. The address is leaked, because a `Site` needs a `'static` one.
fn sites(host: &str, mut new: impl FnMut(SharedReactor) -> Rdma) -> impl FnMut() -> Site<Rdma> {
    let address = &*format!("{host}:0").leak();
    move || {
        let reactor = Reactor::shared(Options::default()).unwrap();
        let transport = new(reactor.clone());
        let wait = move || reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
        Site { transport, wait: Box::new(wait), address, carrier: Some(Carrier::Rdma) }
    }
}

halfmoon_transport::conformance_tests!(sites(&adapter::host(), adapter::transport));

mod on_stand_in {
    use halfmoon_transport::conformance::messages;

    use super::*;
    use crate::stand_in::{Profile, StandIn};

    fn on(machine: StandIn) -> impl FnMut() -> Site<Rdma> {
        sites("127.0.0.1", move |reactor| machine.transport(reactor, Choice::Auto))
    }

    macro_rules! profiles {
        ($($name:ident: $profile:ident),*) => {
            $(mod $name {
                use super::*;
                halfmoon_transport::conformance_tests!(on(StandIn::new(Profile::$profile)));
            })*
        };
    }

    // Without a real adapter, the tests above have the profile `BNXT`.
    profiles!(mlx5: MLX5, ipoib: MLX5_IPOIB, mlx4: MLX4_INFINIBAND, irdma: IRDMA, mana: MANA);

    #[test]
    fn without_published_words_a_reader_gets_stale_bytes() {
        fn test() {
            let world = on(StandIn::new(Profile::MLX5));
            messages::a_write_is_in_place_before_the_message_after_it(world);
        }
        halfmoon_wire::broken::assert_found(&[("WordWrittenPlainly", test)]);
    }
}
