//! The functions of libibverbs, on top of the [model](super::model).
//!
//! Their callers keep to the library's manual. So each pointer is to a valid value, and each object was made
//! here, and is not destroyed yet. All `unsafe` operations of this file rely on that alone.
#![expect(unsafe_op_in_unsafe_fn, reason = "they are all safe for the one reason above")]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::{c_char, c_int, c_uint, c_void};
use std::io::{PipeReader, PipeWriter, Read as _};
use std::mem::zeroed;
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::sync::{Arc, Weak};
use std::{ptr, slice};

use rdma_sys::{
    _compat_ibv_port_attr, ibv_access_flags, ibv_async_event, ibv_comp_channel, ibv_context,
    ibv_cq, ibv_device, ibv_event_type, ibv_mr, ibv_pd, ibv_port_attr, ibv_port_state, ibv_qp,
    ibv_qp_attr, ibv_qp_init_attr, ibv_recv_wr, ibv_send_flags, ibv_send_wr, ibv_wc, ibv_wc_flags,
    ibv_wc_opcode, ibv_wc_status, ibv_wr_opcode,
};

use super::model::{Queue, Region, Request};
use super::{NAME, Network, StandIn};
use crate::addresses::DEVICE_FILES;
use crate::library::Library;
use crate::verbs::NEEDS_GLOBAL_HEADER;
use crate::work::{Outcome, RemoteKey};

/// The library of the first machine.
pub(super) static LIBRARY: Library = Library {
    ibv_get_device_list: ibv_get_device_list::<0>,
    ibv_free_device_list,
    ibv_get_device_name,
    ibv_open_device: ibv_open_device::<0>,
    ibv_close_device,
    ibv_alloc_pd,
    ibv_dealloc_pd: free,
    ibv_reg_mr,
    ibv_dereg_mr,
    ibv_create_comp_channel,
    ibv_destroy_comp_channel,
    ibv_create_cq,
    ibv_destroy_cq,
    ibv_get_cq_event,
    ibv_ack_cq_events,
    ibv_create_qp,
    ibv_modify_qp,
    ibv_destroy_qp,
    ibv_query_port,
    ibv_get_async_event,
    ibv_ack_async_event,
    ibv_event_type_str,
    ibv_wc_status_str,
};

/// The library of the second machine.
pub(super) static SECOND_LIBRARY: Library = Library {
    ibv_get_device_list: ibv_get_device_list::<1>,
    ibv_open_device: ibv_open_device::<1>,
    ..LIBRARY
};

thread_local! {
    /// The network whose adapters this thread finds.
    static NETWORK: RefCell<Weak<Network>> = const { RefCell::new(Weak::new()) };
}

pub(super) fn install(network: &StandIn) {
    NETWORK.set(Arc::downgrade(&network.0));
}

fn installed() -> Option<StandIn> {
    NETWORK.with_borrow(Weak::upgrade).map(StandIn)
}

/// An open adapter. Programs see only its first field.
#[repr(C)]
struct Context {
    public: ibv_context,
    network: StandIn,
    machine: usize,
    events: (PipeReader, Arc<PipeWriter>),
    alarms: (PipeReader, Arc<PipeWriter>),
}

unsafe fn open<'a>(context: *mut ibv_context) -> &'a Context {
    &*context.cast()
}

/// Whether the kernel has taken the adapter away. If so, this sets the error of the call.
unsafe fn is_gone(context: *mut ibv_context) -> bool {
    let is_gone = open(context).network.model().is_taken_away;
    if is_gone {
        *libc::__errno_location() = libc::EIO;
    }
    is_gone
}

fn new<T>(object: T) -> *mut T {
    Box::into_raw(Box::new(object))
}

unsafe extern "C" fn free<T>(object: *mut T) -> c_int {
    drop(Box::from_raw(object));
    0
}

unsafe fn refuse<T>(error: c_int) -> *mut T {
    *libc::__errno_location() = error;
    ptr::null_mut()
}

unsafe extern "C" fn ibv_get_device_list<const MACHINE: usize>(
    count: *mut c_int,
) -> *mut *mut ibv_device {
    let path = installed().map(|network| network.sysfs(MACHINE).join(DEVICE_FILES).join(NAME));
    let Some(path) = path.filter(|path| path.exists()) else { return refuse(libc::ENOSYS) };

    let mut device: ibv_device = zeroed();
    let path = path.as_os_str().as_encoded_bytes();
    for (field, text) in [(&mut device.name[..], NAME.as_bytes()), (&mut device.dev_path[..], path)]
    {
        assert!(text.len() < field.len());
        ptr::copy(text.as_ptr().cast(), field.as_mut_ptr(), text.len());
    }
    *count = 1;
    new(new(device))
}

unsafe extern "C" fn ibv_free_device_list(list: *mut *mut ibv_device) {
    free(*list);
    free(list);
}

unsafe extern "C" fn ibv_get_device_name(device: *mut ibv_device) -> *const c_char {
    (*device).name.as_ptr()
}

unsafe extern "C" fn ibv_open_device<const MACHINE: usize>(_: *mut ibv_device) -> *mut ibv_context {
    let pipe = || std::io::pipe().ok().map(|(reader, writer)| (reader, Arc::new(writer)));
    let (Some(network), Some(events), Some(alarms)) = (installed(), pipe(), pipe()) else {
        return refuse(libc::ENODEV);
    };
    network.model().counts.open += 1;

    let mut public =
        ibv_context { async_fd: alarms.0.as_raw_fd(), num_comp_vectors: 4, ..zeroed() };
    public.ops.poll_cq = Some(poll_cq);
    public.ops.req_notify_cq = Some(req_notify_cq);
    public.ops.post_send = Some(post_send);
    public.ops.post_recv = Some(post_recv);
    new(Context { public, network, machine: MACHINE, events, alarms }).cast()
}

unsafe extern "C" fn ibv_close_device(context: *mut ibv_context) -> c_int {
    open(context).network.model().counts.open -= 1;
    free(context.cast::<Context>())
}

unsafe extern "C" fn ibv_query_port(
    context: *mut ibv_context,
    number: u8,
    port: *mut _compat_ibv_port_attr,
) -> c_int {
    let (profile, port) = (open(context).network.0.profile, &mut *port.cast::<ibv_port_attr>());
    let own = &open(context).network.model().ports[open(context).machine];
    if number != own.number {
        return libc::EINVAL;
    }
    port.state = ibv_port_state::IBV_PORT_ACTIVE;
    port.active_mtu = own.mtu;
    port.lid = own.lid;
    port.flags = if profile.needs_global_header { NEEDS_GLOBAL_HEADER } else { 0 };
    0
}

unsafe extern "C" fn ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd {
    new(ibv_pd { context, handle: open(context).network.model().number() })
}

unsafe extern "C" fn ibv_reg_mr(
    pd: *mut ibv_pd,
    addr: *mut c_void,
    length: usize,
    access: c_int,
) -> *mut ibv_mr {
    let (context, domain) = ((*pd).context, (*pd).handle);
    drop(open(context).network.hold_registrations());
    let mut model = open(context).network.model();
    if length > model.registration_max_bytes {
        drop(model);
        return refuse(libc::ENOMEM);
    }

    // The model forgets the words when they are deregistered.
    let words = slice::from_raw_parts(addr.cast(), length / size_of::<u64>());
    let is_for_peers = access.cast_unsigned() & ibv_access_flags::IBV_ACCESS_REMOTE_WRITE.0 != 0;
    let handle = model.number();
    model.regions.insert(handle, Region { domain, words, is_for_peers });
    new(ibv_mr { context, pd, addr, length, handle, lkey: handle, rkey: handle })
}

unsafe extern "C" fn ibv_dereg_mr(region: *mut ibv_mr) -> c_int {
    if is_gone((*region).context) {
        return libc::EIO;
    }
    open((*region).context).network.model().regions.remove(&(*region).handle);
    free(region)
}

unsafe extern "C" fn ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel {
    let Ok(events) = open(context).events.0.try_clone() else { return refuse(libc::EMFILE) };
    new(ibv_comp_channel { context, fd: events.into_raw_fd(), refcnt: 0 })
}

unsafe extern "C" fn ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int {
    // Its completion queues could not be destroyed, so its descriptor stays open.
    if is_gone((*channel).context) {
        return libc::EBUSY;
    }
    libc::close((*channel).fd);
    free(channel)
}

unsafe extern "C" fn ibv_create_cq(
    context: *mut ibv_context,
    room: c_int,
    _: *mut c_void,
    _: *mut ibv_comp_channel,
    vector: c_int,
) -> *mut ibv_cq {
    let (Context { public, network, events, .. }, room) = (open(context), room as usize);
    if room > network.0.profile.entries_max || !(0..public.num_comp_vectors).contains(&vector) {
        return refuse(libc::EINVAL);
    }

    let mut model = network.model();
    let handle = model.number();
    let queue = new(ibv_cq { context, handle, ..zeroed() });
    let (address, events) = (queue.expose_provenance(), Arc::clone(&events.1));
    model
        .queues
        .insert(handle, Queue { room, entries: VecDeque::new(), is_armed: false, address, events });
    model.counts.queues += 1;
    queue
}

unsafe extern "C" fn ibv_destroy_cq(queue: *mut ibv_cq) -> c_int {
    if is_gone((*queue).context) {
        return libc::EIO;
    }
    let (mut model, handle) = (open((*queue).context).network.model(), (*queue).handle);
    assert!(model.pairs.values().all(|pair| pair.queue != handle), "the queue is in use");
    assert_eq!((*queue).comp_events_completed, 0, "an event is not acknowledged");
    model.queues.remove(&handle);
    model.counts.queues -= 1;
    free(queue)
}

unsafe extern "C" fn req_notify_cq(queue: *mut ibv_cq, solicited_only: c_int) -> c_int {
    open((*queue).context).network.model().queue((*queue).handle).is_armed = solicited_only == 0;
    0
}

unsafe extern "C" fn ibv_get_cq_event(
    channel: *mut ibv_comp_channel,
    queue: *mut *mut ibv_cq,
    _: *mut *mut c_void,
) -> c_int {
    let (context, mut number) = (open((*channel).context), [0; 4]);
    while !is_gone((*channel).context)
        && libc::read((*channel).fd, (&raw mut number).cast(), 4) == 4
    {
        if let Some(found) = context.network.model().queues.get(&u32::from_ne_bytes(number)) {
            *queue = ptr::with_exposed_provenance_mut(found.address);
            (**queue).comp_events_completed += 1;
            return 0;
        }
    }
    -1
}

unsafe extern "C" fn ibv_ack_cq_events(queue: *mut ibv_cq, events: c_uint) {
    (*queue).comp_events_completed -= events;
}

unsafe extern "C" fn poll_cq(queue: *mut ibv_cq, room: c_int, entries: *mut ibv_wc) -> c_int {
    let Context { network, machine, .. } = open((*queue).context);
    let mut model = network.model();
    model.work();
    for count in 0..room {
        let Some(finished) = model.next_report(*machine, (*queue).handle) else { return count };
        let mut entry = ibv_wc { wr_id: finished.id, ..zeroed() };
        match finished.outcome {
            // Some adapters set this flag for the sender, too.
            Outcome::Sent => entry.wc_flags = ibv_wc_flags::IBV_WC_WITH_IMM.0,
            Outcome::Control { len } => {
                (entry.opcode, entry.byte_len) = (ibv_wc_opcode::IBV_WC_RECV, len)
            }
            Outcome::Immediate(value) => {
                entry.opcode = ibv_wc_opcode::IBV_WC_RECV_RDMA_WITH_IMM;
                entry.wc_flags = ibv_wc_flags::IBV_WC_WITH_IMM.0;
                entry.imm_data_invalidated_rkey_union.imm_data = value;
            }
            Outcome::Failed(failure) => {
                (entry.status, entry.vendor_err) = (failure.status, failure.vendor)
            }
        }
        entries.add(count as usize).write(entry);
    }
    room
}

unsafe extern "C" fn ibv_create_qp(pd: *mut ibv_pd, wanted: *mut ibv_qp_init_attr) -> *mut ibv_qp {
    let (context, queue) = ((*pd).context, (*(*wanted).send_cq).handle);
    let Context { network, machine, alarms: (_, alarms), .. } = open(context);
    let added =
        network.model().add_pair(*machine, (*pd).handle, queue, (*wanted).cap, Arc::clone(alarms));
    added.map_or_else(|| refuse(libc::EINVAL), |qp_num| new(ibv_qp { context, qp_num, ..zeroed() }))
}

unsafe extern "C" fn ibv_modify_qp(pair: *mut ibv_qp, new: *mut ibv_qp_attr, mask: c_int) -> c_int {
    let (mut model, peer_gid) =
        (open((*pair).context).network.model(), (*new).ah_attr.grh.dgid.raw);
    model.modify((*pair).qp_num, &*new, peer_gid, mask.cast_unsigned()).map_or(libc::EINVAL, |()| 0)
}

unsafe extern "C" fn ibv_destroy_qp(pair: *mut ibv_qp) -> c_int {
    if is_gone((*pair).context) {
        return libc::EIO;
    }
    open((*pair).context).network.model().pairs.remove(&(*pair).qp_num);
    free(pair)
}

unsafe extern "C" fn post_recv(
    pair: *mut ibv_qp,
    mut next: *mut ibv_recv_wr,
    _: *mut *mut ibv_recv_wr,
) -> c_int {
    let mut model = open((*pair).context).network.model();
    while let Some(request) = next.as_ref() {
        if model.post_receive((*pair).qp_num, request.wr_id, *request.sg_list).is_none() {
            return libc::ENOMEM;
        }
        next = request.next;
    }
    0
}

unsafe extern "C" fn post_send(
    pair: *mut ibv_qp,
    mut next: *mut ibv_send_wr,
    _: *mut *mut ibv_send_wr,
) -> c_int {
    let network = &open((*pair).context).network;
    while let Some(posted) = next.as_ref() {
        let has = |flag: ibv_send_flags| posted.send_flags & flag.0 != 0;
        let is_inline =
            has(ibv_send_flags::IBV_SEND_INLINE) && network.0.profile.inline_bytes.is_some();
        let (from, rdma_sys::rdma_t { remote_addr: address, rkey }) =
            (*posted.sg_list, posted.wr.rdma);
        let bytes = || slice::from_raw_parts(from.addr as *const u8, from.length as usize).to_vec();
        let request = Request {
            id: posted.wr_id,
            is_reported: has(ibv_send_flags::IBV_SEND_SIGNALED),
            from,
            inline: is_inline.then(bytes),
            to: (posted.opcode != ibv_wr_opcode::IBV_WR_SEND)
                .then_some(RemoteKey { address, rkey }),
            immediate: (posted.opcode == ibv_wr_opcode::IBV_WR_RDMA_WRITE_WITH_IMM)
                .then_some(posted.imm_data_invalidated_rkey_union.imm_data),
        };
        if network.model().post_send((*pair).qp_num, request).is_none() {
            return libc::EINVAL;
        }
        next = posted.next;
    }
    0
}

unsafe extern "C" fn ibv_get_async_event(
    context: *mut ibv_context,
    alarm: *mut ibv_async_event,
) -> c_int {
    if is_gone(context) {
        return -1;
    }
    (*alarm).event_type = ibv_event_type::IBV_EVENT_QP_ACCESS_ERR;
    (&open(context).alarms.0).read_exact(&mut [0]).map_or(-1, |()| 0)
}

const extern "C" fn ibv_ack_async_event(_: *mut ibv_async_event) {}

const extern "C" fn ibv_event_type_str(_: c_uint) -> *const c_char {
    c"access violation".as_ptr()
}

const extern "C" fn ibv_wc_status_str(status: c_uint) -> *const c_char {
    if status == ibv_wc_status::IBV_WC_RETRY_EXC_ERR { c"no answer" } else { c"failure" }.as_ptr()
}
