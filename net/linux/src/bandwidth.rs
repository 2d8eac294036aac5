//! Bandwidth limits of pods: token bucket filters on the node's side of a veth pair, out of the
//! pod's reach.
//!
//! A queue can only delay what an interface sends. Traffic to the pod therefore waits on the host
//! end, and traffic from it is redirected to an `ifb` interface and waits there. The numbers are
//! those of `linux/pkt_sched.h`, `linux/pkt_cls.h` and `linux/tc_act/tc_mirred.h`.

use crate::{
    NodeId,
    netlink::{Link, Netlink, during, link_message},
    nfnetlink::Messages,
};
use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage as Request,
    link::{InfoKind, LinkAttribute, LinkInfo},
    tc::{TcAttribute, TcHandle, TcMessage},
};
use nix::errno::Errno;
use std::{collections::BTreeSet, io};

/// The bucket and the queue each hold the traffic of a tenth of a second, within these bounds.
const BURSTS_PER_SECOND: u64 = 10;
const MAX_BURST_BYTES: u32 = 64 << 20;
/// The segments of one offloaded packet of 64 KiB must fit into the queue.
const MIN_QUEUE_BYTES: u32 = 96 << 10;

const BUCKET: TcHandle = TcHandle { major: 1, minor: 0 };
const INGRESS: TcHandle = TcHandle {
    major: u16::MAX,
    minor: 0,
};

/// Sets the limits, in bits per second, on the traffic to and from the pod behind `host_end`.
/// `None` removes a limit. Idempotent.
pub(crate) fn set(
    netlink: &Netlink,
    host_end: &Link,
    ingress: Option<u64>,
    egress: Option<u64>,
) -> io::Result<()> {
    let limited = match ingress {
        Some(rate) => set_bucket(netlink, host_end, rate),
        None => delete_queue(netlink, host_end, TcHandle::ROOT, BUCKET),
    };
    let limited = limited.and_then(|()| match egress {
        Some(rate) => limit_egress(netlink, host_end, rate),
        None => delete_queue(netlink, host_end, TcHandle::INGRESS, INGRESS)
            .and_then(|()| clear(netlink, &host_end.name)),
    });
    limited.map_err(|e| {
        let hint = match e.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::Unsupported => {
                "; it takes the kernel modules sch_tbf, sch_ingress, cls_u32, act_mirred and ifb"
            }
            _ => "",
        };
        let message = format!("cannot limit the bandwidth of {}: {e}{hint}", host_end.name);
        io::Error::new(e.kind(), message)
    })
}

/// Deletes what outlives the veth called `host_end`. Succeeds if there is nothing.
pub(crate) fn clear(netlink: &Netlink, host_end: &str) -> io::Result<()> {
    let ifb = netlink.link(&ifb_name(host_end))?;
    ifb.map_or(Ok(()), |ifb| netlink.delete_link(&ifb))
}

/// Deletes the node's `ifb` interfaces whose veth is gone.
pub(crate) fn sweep(netlink: &Netlink, id: NodeId) -> io::Result<()> {
    let (links, veths) = (netlink.links()?, id.veth_prefix());
    let live = links.iter().filter(|link| link.name.starts_with(&veths));
    let live = BTreeSet::from_iter(live.map(|link| ifb_name(&link.name)));
    let prefix = ifb_name(&veths);
    links
        .iter()
        .filter(|link| link.name.starts_with(&prefix) && !live.contains(&link.name))
        .try_for_each(|link| netlink.delete_link(link))
}

/// A veth's name has the greatest possible length, so one letter is replaced.
fn ifb_name(veth: &str) -> String {
    format!("i{}", veth.get(1..).unwrap_or_default())
}

fn limit_egress(netlink: &Netlink, host_end: &Link, rate: u64) -> io::Result<()> {
    let name = ifb_name(&host_end.name);
    if netlink.link(&name)?.is_none() {
        // A filter that is left points to an interface that is gone.
        delete_queue(netlink, host_end, TcHandle::INGRESS, INGRESS)?;
        let attributes = vec![
            LinkAttribute::IfName(name.clone()),
            LinkAttribute::Mtu(host_end.mtu),
            LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Ifb)]),
        ];
        let request = Request::NewLink(link_message(0, attributes));
        let created = netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[]);
        created.map_err(during(format!("create {name}")))?;
    }
    let ifb = netlink.existing_link(&name)?;
    // It needs no link-local address. A kernel without IPv6 has no such sysctl.
    match std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1") {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        written => written?,
    }
    set_bucket(netlink, &ifb, rate)?;
    netlink.set_up(ifb.index)?;
    let mut queue = message(host_end, TcHandle::INGRESS, INGRESS);
    queue.attributes = vec![TcAttribute::Kind("ingress".into())];
    let request = Request::NewQueueDiscipline(queue);
    netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[Errno::EEXIST])?;
    let filters = message(host_end, INGRESS, TcHandle::UNSPEC);
    if netlink.dump(Request::GetTrafficFilter(filters))?.is_empty() {
        redirect(netlink, host_end, &ifb)?;
    }
    Ok(())
}

fn set_bucket(netlink: &Netlink, link: &Link, bits_per_second: u64) -> io::Result<()> {
    const TCA_TBF_PARMS: u16 = 1;
    const TCA_TBF_RATE64: u16 = 4;
    const TCA_TBF_BURST: u16 = 6;
    const TC_LINKLAYER_ETHERNET: u8 = 1;
    let rate = bits_per_second / 8;
    if rate == 0 {
        let why = format!("the limit of {bits_per_second} bit/s must be at least 8");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let saturated = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    // A packet that is larger than the bucket would never pass.
    let burst = saturated(rate / BURSTS_PER_SECOND).clamp(2 * link.mtu, MAX_BURST_BYTES);
    // `struct tc_tbf_qopt`: two `struct tc_ratespec`, then limit, buffer and mtu.
    let mut parameters = [0; 36];
    parameters[1] = TC_LINKLAYER_ETHERNET;
    parameters[8..12].copy_from_slice(&saturated(rate).to_ne_bytes());
    parameters[24..28].copy_from_slice(&burst.max(MIN_QUEUE_BYTES).to_ne_bytes());
    let mut options = Messages::default();
    options.attribute(TCA_TBF_PARMS, &parameters);
    options.attribute(TCA_TBF_RATE64, &rate.to_ne_bytes());
    options.attribute(TCA_TBF_BURST, &burst.to_ne_bytes());
    let mut queue = message(link, TcHandle::ROOT, BUCKET);
    queue.attributes = kind_and_options("tbf", &options);
    let request = Request::NewQueueDiscipline(queue);
    netlink.change(request, NLM_F_CREATE | NLM_F_REPLACE, &[])
}

/// Adds a filter that passes every packet that `from` receives through `to`.
fn redirect(netlink: &Netlink, from: &Link, to: &Link) -> io::Result<()> {
    const TCA_U32_SEL: u16 = 5;
    const TCA_U32_ACT: u16 = 7;
    const TC_U32_TERMINAL: u8 = 1;
    const TCA_ACT_KIND: u16 = 1;
    const TCA_ACT_OPTIONS: u16 = 2;
    const TCA_MIRRED_PARMS: u16 = 2;
    const TC_ACT_STOLEN: u32 = 4;
    const TCA_EGRESS_REDIR: u32 = 1;
    const ETH_P_ALL: u16 = 3;
    const PRIORITY: u32 = 1;
    // `struct tc_u32_sel` with one key, whose mask of zero matches everything.
    let mut selector = [0; 32];
    (selector[0], selector[2]) = (TC_U32_TERMINAL, 1);
    // `struct tc_mirred`.
    let mirred = [0, 0, TC_ACT_STOLEN, 0, 0, TCA_EGRESS_REDIR, to.index].map(u32::to_ne_bytes);
    let mut options = Messages::default();
    options.attribute(TCA_U32_SEL, &selector);
    options.nested(TCA_U32_ACT, |actions| {
        actions.nested(1, |action| {
            action.string(TCA_ACT_KIND, "mirred");
            action.nested(TCA_ACT_OPTIONS, |options| {
                options.attribute(TCA_MIRRED_PARMS, mirred.as_flattened());
            });
        });
    });
    let mut filter = message(from, INGRESS, TcHandle::UNSPEC);
    filter.header.info = (PRIORITY << 16) | u32::from(ETH_P_ALL.to_be());
    filter.attributes = kind_and_options("u32", &options);
    let request = Request::NewTrafficFilter(filter);
    netlink.change(request, NLM_F_CREATE | NLM_F_EXCL, &[])
}

/// Succeeds if `parent` has no queue with this handle.
fn delete_queue(
    netlink: &Netlink,
    link: &Link,
    parent: TcHandle,
    handle: TcHandle,
) -> io::Result<()> {
    let request = Request::DelQueueDiscipline(message(link, parent, handle));
    netlink.change(request, 0, &[Errno::ENOENT, Errno::EINVAL])
}

fn message(link: &Link, parent: TcHandle, handle: TcHandle) -> TcMessage {
    let mut message = TcMessage::default();
    message.header.index = link.index.cast_signed();
    (message.header.parent, message.header.handle) = (parent, handle);
    message
}

fn kind_and_options(kind: &str, options: &Messages) -> Vec<TcAttribute> {
    const TCA_OPTIONS: u16 = 2;
    let options = DefaultNla::new(TCA_OPTIONS, options.bytes().to_vec());
    vec![TcAttribute::Kind(kind.into()), TcAttribute::Other(options)]
}
