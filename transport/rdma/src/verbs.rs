//! Adapters, memory registrations and queue pairs. Together with `library.rs`, this file has all `unsafe`
//! code of the package.
//!
//! The rest of the package is safe for three reasons:
//!
//! - The adapter reaches memory only through a [`Registration`]. The registration holds the memory, and its
//!   `drop` ends the adapter's access before it releases the memory.
//! - Every object holds the device that it belongs to.
//! - All objects stay on one thread, because they hold each other with `Rc`.

use std::ffi::{c_int, c_void};
use std::io;
use std::mem::{self, ManuallyDrop};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::ptr::{self, NonNull};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_transport::Memory;
use rdma_sys::{
    _compat_ibv_port_attr, ibv_access_flags, ibv_comp_channel, ibv_context, ibv_cq, ibv_device,
    ibv_mr, ibv_pd, ibv_port_attr, ibv_qp, ibv_qp_attr, ibv_qp_attr_mask, ibv_qp_cap,
    ibv_qp_init_attr, ibv_qp_state, ibv_qp_type, ibv_recv_wr, ibv_send_flags, ibv_send_wr, ibv_sge,
    ibv_wc, ibv_wr_opcode,
};

use crate::addresses::{DeviceFile, PortAddress};
use crate::choice::Class;
use crate::library::{
    Library, Missing, check_code, check_pointer, copy_c_string, library, prefer_huge_pages,
};
use crate::message::End;
use crate::note::NOTE_BYTES;
use crate::work::{Finished, Operation, WorkRequest};

/// The size of a send queue: the most work requests for sending that a queue pair can have at once.
pub(crate) const SEND_DEPTH: usize = 256;

/// The size of a receive queue: the most notes that a queue pair has room for. A *note* is a short message
/// between the two ends of a connection (see `note.rs`).
pub(crate) const NOTES_DEPTH: u32 = 128;

/// The most reports that are taken from a completion queue in one call.
const REPORTS_PER_CALL: usize = 32;

/// How many bytes can travel inside the work request itself. These numbers are requested in turn, until the
/// adapter accepts one. Every adapter accepts the last one.
const INLINE_BYTES: [u32; 3] = [256, 128, NOTE_BYTES as u32];

/// A packet without an answer is sent again after 4.096 µs · 2^`RETRY_EXPONENT`, which is 67 ms.
///
/// The TCP connection shows when a peer is gone, so these retries may take long: a lane survives half a
/// second of trouble in the network.
const RETRY_EXPONENT: u8 = 14;
/// How often a packet is sent again.
const RETRIES: u8 = 7;

/// If the peer has no room for a note, the note is sent again after a pause. This value is the code for 1.28
/// ms in the specification's table of receiver-not-ready (RNR) timers.
///
/// Nodes count each other's notes, so this happens only if one of them breaks the rules.
const NOTE_PAUSE: u8 = 14;
/// How often a note is sent again.
const NOTE_RETRIES: u8 = 3;

/// An adapter that is open.
pub(crate) struct Device {
    library: &'static Library,
    context: NonNull<ibv_context>,
    domain: NonNull<ibv_pd>,
    channel: NonNull<ibv_comp_channel>,
    /// Our own copy of the channel's descriptor.
    events: Arc<OwnedFd>,
    name: String,
    pub(crate) file: DeviceFile,
}

/// The access that is allowed to registered memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only this machine's adapter.
    Local,
    /// The peer may write there, too.
    Peer,
}

/// Memory that the adapter may reach.
pub(crate) struct Registration {
    device: Rc<Device>,
    region: NonNull<ibv_mr>,
    /// The address of the first word.
    start: u64,
    len: usize,
    memory: ManuallyDrop<Arc<dyn Memory>>,
}

/// The queue where the adapter reports the work requests that have ended.
pub(crate) struct CompletionQueue {
    device: Rc<Device>,
    queue: NonNull<ibv_cq>,
}

/// One end of a connection.
pub(crate) struct QueuePair {
    pair: NonNull<ibv_qp>,
    /// Bytes that can travel inside the work request itself.
    inline_bytes: usize,
    completions: Rc<CompletionQueue>,
    /// Reused between calls.
    requests: Vec<(ibv_send_wr, ibv_sge)>,
}

/// Opens all adapters. Those that cannot be opened are logged, and left out.
pub(crate) fn devices() -> Result<Vec<Rc<Device>>, Missing> {
    let library = library()?;
    let mut count = 0;
    // SAFETY: the pointer is to a variable of ours.
    let list = unsafe { (library.ibv_get_device_list)(&raw mut count) };
    if list.is_null() {
        return Ok(Vec::new());
    }

    let mut devices = Vec::new();
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the list has `count` entries, and is not freed before this loop has ended.
        let device = unsafe { *list.add(index) };
        match Device::open(library, device) {
            Ok(device) => devices.push(Rc::new(device)),
            Err(error) => tracing::warn!(%error, "an RDMA device cannot be opened"),
        }
    }
    // SAFETY: it is the list from above; devices that were opened outlive it.
    unsafe { (library.ibv_free_device_list)(list) };
    Ok(devices)
}

impl Device {
    fn open(library: &'static Library, device: *mut ibv_device) -> io::Result<Self> {
        // SAFETY: `device` is from a list that was not freed yet; name and path are strings.
        let (name, path, context) = unsafe {
            let path = copy_c_string((*device).dev_path.as_ptr());
            (
                copy_c_string((library.ibv_get_device_name)(device)),
                path,
                (library.ibv_open_device)(device),
            )
        };

        let (context, file) = (check_pointer(context)?, DeviceFile::at(path.into())?);
        let raw = context.as_ptr();
        // SAFETY: the context is open. The domain and the channel are freed in `drop`.
        let (domain, channel) =
            unsafe { ((library.ibv_alloc_pd)(raw), (library.ibv_create_comp_channel)(raw)) };

        // If either call fails, the device is broken. What was allocated so far is leaked, because code to
        // free it would not be worth it.
        let (domain, channel) = (check_pointer(domain)?, check_pointer(channel)?);

        // SAFETY: the channel was just made, and its descriptor is open while it is.
        let events = unsafe { BorrowedFd::borrow_raw((*channel.as_ptr()).fd) };
        let events = Arc::new(events.try_clone_to_owned()?);
        // Both copies of the descriptor become non-blocking: the flag belongs to the open file, and not to
        // the descriptor.
        rustix::io::ioctl_fionbio(&events, true)?;
        Ok(Self { library, context, domain, channel, events, name, file })
    }

    /// The adapter's name.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// A descriptor that is readable when an armed completion queue has something.
    pub(crate) fn events(&self) -> &Arc<OwnedFd> {
        &self.events
    }

    /// Takes the events, and calls `handle` for each, with the key of its completion queue. Returns `false`
    /// if the device sends no more events. Its descriptor is then readable for ever.
    pub(crate) fn take_events(&self, mut handle: impl FnMut(u64)) -> bool {
        loop {
            let (mut queue, mut key) = (ptr::null_mut(), ptr::null_mut());
            // SAFETY: the channel is open and does not block; the pointers are to variables of ours.
            let code = unsafe {
                (self.library.ibv_get_cq_event)(self.channel.as_ptr(), &raw mut queue, &raw mut key)
            };

            if code != 0 {
                let is_open = io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock;
                self.file.is_shut.set(!is_open);
                return is_open;
            }

            // SAFETY: the kernel tells only of queues that exist, and all queues of this channel
            // stay on this thread, so none was destroyed since.
            unsafe { (self.library.ibv_ack_cq_events)(queue, 1) };
            handle(key as u64);
        }
    }

    /// The MTU of a port, in the encoding that [`PortAddress`] uses. It is an error if the port is not
    /// active.
    pub(crate) fn mtu(&self, port: u8) -> io::Result<u8> {
        // SAFETY: all zero is a valid value of this plain structure.
        let mut attributes: ibv_port_attr = unsafe { mem::zeroed() };
        let filled = (&raw mut attributes).cast::<_compat_ibv_port_attr>();
        // SAFETY: the context is open. The exported function fills only the part of the structure that the
        // first release of libibverbs had. The fields that are read here belong to it.
        check_code(unsafe { (self.library.ibv_query_port)(self.context.as_ptr(), port, filled) })?;
        if attributes.state != rdma_sys::ibv_port_state::IBV_PORT_ACTIVE {
            return Err(io::ErrorKind::NetworkDown.into());
        }
        u8::try_from(attributes.active_mtu).map_err(|_| io::ErrorKind::InvalidData.into())
    }
}

impl std::fmt::Debug for Device {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // SAFETY: everything that belongs to the device holds it. So when the device is dropped, only these
        // three objects are left.
        unsafe {
            (self.library.ibv_destroy_comp_channel)(self.channel.as_ptr());
            (self.library.ibv_dealloc_pd)(self.domain.as_ptr());
            (self.library.ibv_close_device)(self.context.as_ptr());
        }
    }
}

impl Registration {
    /// Lets the adapter reach memory.
    pub(crate) fn new(
        device: &Rc<Device>,
        memory: Arc<dyn Memory>,
        reach: Reach,
    ) -> io::Result<Self> {
        let remote = ibv_access_flags::IBV_ACCESS_REMOTE_WRITE.0;
        let local = ibv_access_flags::IBV_ACCESS_LOCAL_WRITE.0;
        // Never with relaxed ordering: a later write must not appear before an earlier one.
        let access = if reach == Reach::Peer { local | remote } else { local };

        let words = memory.words();
        let start = words.as_ptr().cast_mut().cast::<c_void>();
        let len = size_of_val(words);
        prefer_huge_pages(start, len);
        // SAFETY: the range is that of `memory`, whose words stay where they are while it lives; the
        // registration holds it. They are atomics, so the adapter may change them at any time.
        let region = unsafe {
            (device.library.ibv_reg_mr)(
                device.domain.as_ptr(),
                start,
                len,
                c_int::try_from(access).unwrap_or(0),
            )
        };

        Ok(Self {
            device: Rc::clone(device),
            region: check_pointer(region)?,
            start: start as u64,
            len,
            memory: ManuallyDrop::new(memory),
        })
    }

    /// The key that the peer needs to write to this memory.
    pub(crate) fn rkey(&self) -> u32 {
        // SAFETY: the region lives as long as `self`, and the library does not change it.
        unsafe { (*self.region.as_ptr()).rkey }
    }

    /// The key that this machine's adapter needs to reach this memory.
    fn lkey(&self) -> u32 {
        // SAFETY: the region lives as long as `self`, and the library does not change it.
        unsafe { (*self.region.as_ptr()).lkey }
    }

    /// The address of the first byte.
    pub(crate) const fn address(&self) -> u64 {
        self.start
    }

    /// The number of registered bytes.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Whether the memory is registered with this device.
    pub(crate) fn is_of(&self, device: &Rc<Device>) -> bool {
        Rc::ptr_eq(&self.device, device)
    }

    /// The memory.
    pub(crate) fn memory(&self) -> &Arc<dyn Memory> {
        &self.memory
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // SAFETY: the region is ours and is not used after this.
        let code = unsafe { (self.device.library.ibv_dereg_mr)(self.region.as_ptr()) };
        if code == 0 {
            // SAFETY: the memory is dropped here only, and not used after this.
            unsafe { ManuallyDrop::drop(&mut self.memory) };
        } else {
            // The adapter might still write to the memory, so it must never be used for anything else.
            tracing::error!(code, "memory cannot be deregistered, and is leaked");
        }
    }
}

impl CompletionQueue {
    /// A queue with room for everything that a queue pair may report. Each of its events carries `key`.
    pub(crate) fn new(device: &Rc<Device>, key: u64) -> io::Result<Rc<Self>> {
        let room = c_int::try_from(SEND_DEPTH + NOTES_DEPTH as usize).unwrap_or(c_int::MAX);
        // SAFETY: context and channel are open; the key is a number that is never dereferenced.
        let queue = unsafe {
            (device.library.ibv_create_cq)(
                device.context.as_ptr(),
                room,
                key as *mut c_void,
                device.channel.as_ptr(),
                0,
            )
        };

        Ok(Rc::new(Self { device: Rc::clone(device), queue: check_pointer(queue)? }))
    }

    /// Takes the work requests that have ended, and calls `handle` for each. If the queue cannot be read,
    /// `handle` gets [`Finished::UNREADABLE_QUEUE`].
    pub(crate) fn take(&self, mut handle: impl FnMut(Finished)) {
        loop {
            // SAFETY: all zero is a valid value of this plain structure.
            let mut entries: [ibv_wc; REPORTS_PER_CALL] = unsafe { mem::zeroed() };
            let room = i32::try_from(REPORTS_PER_CALL).unwrap_or(1);
            let into = entries.as_mut_ptr();
            // SAFETY: the queue exists, and the array has room for this many.
            let count = unsafe { rdma_sys::ibv_poll_cq(self.queue.as_ptr(), room, into) };
            let Ok(count) = usize::try_from(count) else {
                return handle(Finished::UNREADABLE_QUEUE);
            };
            entries.iter().take(count).map(Finished::of).for_each(&mut handle);
            if count < REPORTS_PER_CALL {
                return;
            }
        }
    }

    /// Asks for an event when the next work request ends.
    pub(crate) fn arm(&self) -> io::Result<()> {
        // SAFETY: the queue exists.
        check_code(unsafe { rdma_sys::ibv_req_notify_cq(self.queue.as_ptr(), 0) })
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // SAFETY: queue pairs hold their queue, so none uses it any more; all events were
        // acknowledged when they were taken.
        unsafe { (self.device.library.ibv_destroy_cq)(self.queue.as_ptr()) };
    }
}

impl QueuePair {
    /// Makes one end of a connection, which is not connected yet.
    pub(crate) fn new(completions: &Rc<CompletionQueue>, port: u8) -> io::Result<Self> {
        let device = &completions.device;
        let mut last_error = io::Error::from(io::ErrorKind::Unsupported);
        for inline in INLINE_BYTES {
            // SAFETY: all zero is a valid value of this plain structure.
            let mut wanted: ibv_qp_init_attr = unsafe { mem::zeroed() };
            wanted.send_cq = completions.queue.as_ptr();
            wanted.recv_cq = completions.queue.as_ptr();
            wanted.qp_type = ibv_qp_type::IBV_QPT_RC;
            wanted.cap = ibv_qp_cap {
                max_send_wr: u32::try_from(SEND_DEPTH).unwrap_or(u32::MAX),
                max_recv_wr: NOTES_DEPTH,
                max_send_sge: 1,
                max_recv_sge: 1,
                max_inline_data: inline,
            };

            // SAFETY: the domain and the queue are of this device and exist.
            let pair =
                unsafe { (device.library.ibv_create_qp)(device.domain.as_ptr(), &raw mut wanted) };

            match check_pointer(pair) {
                Ok(pair) => {
                    let pair = Self {
                        pair,
                        inline_bytes: wanted.cap.max_inline_data as usize,
                        completions: Rc::clone(completions),
                        requests: Vec::new(),
                    };
                    pair.bind(port)?;
                    return Ok(pair);
                }
                Err(error) => last_error = error,
            }
        }

        Err(last_error)
    }

    /// The number of the queue pair.
    pub(crate) fn number(&self) -> u32 {
        // SAFETY: the pair lives as long as `self`, and its number does not change.
        unsafe { (*self.pair.as_ptr()).qp_num }
    }

    fn library(&self) -> &'static Library {
        self.completions.device.library
    }

    /// Sets those attributes of the queue pair that `mask` names.
    fn modify(&self, attributes: &mut ibv_qp_attr, mask: ibv_qp_attr_mask) -> io::Result<()> {
        let mask = c_int::try_from(mask.0).unwrap_or(0);
        // SAFETY: the pair exists, and the attributes are a variable of ours.
        check_code(unsafe { (self.library().ibv_modify_qp)(self.pair.as_ptr(), attributes, mask) })
    }

    /// Binds a new queue pair to a port. It can be connected after that.
    fn bind(&self, port: u8) -> io::Result<()> {
        use ibv_qp_attr_mask as Mask;
        // SAFETY: all zero is a valid value of this plain structure.
        let mut attributes: ibv_qp_attr = unsafe { mem::zeroed() };
        attributes.qp_state = ibv_qp_state::IBV_QPS_INIT;
        attributes.port_num = port;
        attributes.qp_access_flags = ibv_access_flags::IBV_ACCESS_REMOTE_WRITE.0;
        let mask = Mask::IBV_QP_STATE | Mask::IBV_QP_PKEY_INDEX | Mask::IBV_QP_PORT;
        self.modify(&mut attributes, mask | Mask::IBV_QP_ACCESS_FLAGS)
    }

    /// Connects to the other end. `address` is the address of this end, and `first_packet` the sequence
    /// number of the first packet that this end sends.
    pub(crate) fn connect(
        &self,
        address: &PortAddress,
        first_packet: u32,
        end: &End,
    ) -> io::Result<()> {
        use ibv_qp_attr_mask as Mask;
        // SAFETY: all zero is a valid value of this plain structure.
        let mut attributes: ibv_qp_attr = unsafe { mem::zeroed() };

        // First, the queue pair becomes ready to receive.
        attributes.qp_state = ibv_qp_state::IBV_QPS_RTR;
        attributes.path_mtu = u32::from(address.mtu.min(end.mtu));
        attributes.dest_qp_num = end.queue_pair;
        attributes.rq_psn = end.first_packet;
        attributes.max_dest_rd_atomic = 1;
        attributes.min_rnr_timer = NOTE_PAUSE;

        attributes.ah_attr.is_global = 1;
        attributes.ah_attr.port_num = address.port;
        attributes.ah_attr.grh.dgid.raw = end.gid;
        attributes.ah_attr.grh.sgid_index = address.gid_index;
        attributes.ah_attr.grh.hop_limit = 64;

        let class = Class::chosen();
        attributes.ah_attr.sl = class.service_level;
        attributes.ah_attr.grh.traffic_class = class.traffic_class;

        let mask = Mask::IBV_QP_STATE | Mask::IBV_QP_AV | Mask::IBV_QP_PATH_MTU;
        let mask = mask | Mask::IBV_QP_DEST_QPN | Mask::IBV_QP_RQ_PSN;
        let mask = mask | Mask::IBV_QP_MAX_DEST_RD_ATOMIC | Mask::IBV_QP_MIN_RNR_TIMER;
        self.modify(&mut attributes, mask)?;

        // Then it becomes ready to send, too.
        attributes.qp_state = ibv_qp_state::IBV_QPS_RTS;
        attributes.sq_psn = first_packet;
        attributes.timeout = RETRY_EXPONENT;
        attributes.retry_cnt = RETRIES;
        attributes.rnr_retry = NOTE_RETRIES;
        attributes.max_rd_atomic = 1;
        let mask = Mask::IBV_QP_STATE | Mask::IBV_QP_TIMEOUT | Mask::IBV_QP_RETRY_CNT;
        let mask = mask | Mask::IBV_QP_RNR_RETRY | Mask::IBV_QP_SQ_PSN;
        self.modify(&mut attributes, mask | Mask::IBV_QP_MAX_QP_RD_ATOMIC)
    }

    /// Gives the adapter room for one note, at `offset` in registered memory. The adapter reports the note
    /// under this id.
    pub(crate) fn post_receive(
        &self,
        id: u64,
        into: &Registration,
        offset: usize,
    ) -> io::Result<()> {
        assert!(offset + NOTE_BYTES <= into.len);
        let mut place = ibv_sge {
            addr: into.address() + offset as u64,
            length: NOTE_BYTES as u32,
            lkey: into.lkey(),
        };

        let list = &raw mut place;
        let mut request =
            ibv_recv_wr { wr_id: id, next: ptr::null_mut(), sg_list: list, num_sge: 1 };
        let mut refused = ptr::null_mut();
        // SAFETY: the pair exists, and the request is read during the call only. The adapter writes
        // to the memory while it is registered, and within it, as was just checked.
        check_code(unsafe {
            rdma_sys::ibv_post_recv(self.pair.as_ptr(), &raw mut request, &raw mut refused)
        })
    }

    /// Hands work requests over to the adapter, all in one call.
    ///
    /// # Panics
    /// If a range is not within its memory.
    pub(crate) fn post<'a>(
        &mut self,
        requests: impl Iterator<Item = WorkRequest<'a>>,
    ) -> io::Result<()> {
        self.requests.clear();
        self.requests.extend(requests.map(|request| encode(&request, self.inline_bytes)));

        // The requests are chained only now, because the vector does not move them any more.
        let mut next = ptr::null_mut();
        for (request, place) in self.requests.iter_mut().rev() {
            request.next = next;
            request.sg_list = place;
            next = request;
        }

        if next.is_null() {
            return Ok(());
        }
        let mut refused = ptr::null_mut();
        // SAFETY: the pair exists. The chain consists of the entries of `self.requests`. They stay where they
        // are during the call, and are read during the call only. The bytes that they send are in registered
        // memory, which the adapter reads while it is registered.
        check_code(unsafe { rdma_sys::ibv_post_send(self.pair.as_ptr(), next, &raw mut refused) })
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        // SAFETY: the pair is ours and is not used after this. From here on the adapter writes nothing
        // that its peer sends.
        unsafe { (self.library().ibv_destroy_qp)(self.pair.as_ptr()) };
    }
}

/// Encodes a work request for libibverbs. The result has two parts: the request itself, and the memory that
/// the adapter reads for it. The request does not refer to that memory yet.
fn encode(work: &WorkRequest<'_>, inline_bytes: usize) -> (ibv_send_wr, ibv_sge) {
    // SAFETY: all zero is a valid value of these plain structures and unions of integers.
    let mut request: ibv_send_wr = unsafe { mem::zeroed() };
    request.wr_id = work.id;
    request.num_sge = 1;
    if work.is_reported {
        request.send_flags |= ibv_send_flags::IBV_SEND_SIGNALED.0;
    }

    let place = match &work.operation {
        Operation::Write { from, offset, len, address, rkey } => {
            assert!(offset.checked_add(*len).is_some_and(|end| end <= from.len));
            request.opcode = ibv_wr_opcode::IBV_WR_RDMA_WRITE;
            request.wr.rdma = rdma_sys::rdma_t { remote_addr: *address, rkey: *rkey };
            let length = u32::try_from(*len).unwrap_or(u32::MAX);
            ibv_sge { addr: from.address() + *offset as u64, length, lkey: from.lkey() }
        }
        Operation::Note { from, offset } => {
            assert!(offset.checked_add(NOTE_BYTES).is_some_and(|end| end <= from.len));
            request.opcode = ibv_wr_opcode::IBV_WR_SEND;
            let length = NOTE_BYTES as u32;
            ibv_sge { addr: from.address() + *offset as u64, length, lkey: from.lkey() }
        }
    };

    // Some providers ignore this flag, and read the registered memory later.
    if place.length as usize <= inline_bytes {
        request.send_flags |= ibv_send_flags::IBV_SEND_INLINE.0;
    }
    (request, place)
}

#[cfg(all(test, feature = "verbs"))]
mod tests {
    use super::*;

    impl Device {
        /// Makes all completion queues of this device fail when they are read.
        pub(crate) fn break_completion_queues(&self) {
            unsafe extern "C" fn refuse(_: *mut ibv_cq, _: c_int, _: *mut ibv_wc) -> c_int {
                -1
            }
            // SAFETY: the context is open, and its table is used on this thread only.
            unsafe { (*self.context.as_ptr()).ops.poll_cq = Some(refuse) };
        }

        /// Makes the device's events fail when they are read, as if its driver were gone.
        pub(crate) fn break_events(&self) {
            let folder = std::fs::File::open("/").unwrap();
            // SAFETY: both descriptors are open, and the channel keeps its number.
            let done = unsafe {
                let fd = std::os::fd::AsRawFd::as_raw_fd(&folder);
                libc::dup2(fd, (*self.channel.as_ptr()).fd)
            };
            assert!(done >= 0, "{}", io::Error::last_os_error());
        }
    }
}
