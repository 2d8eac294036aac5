//! IP addresses and CIDRs.
//!
//! Sources: `k8s.io/apiserver/pkg/cel/library/ip.go` and
//! `k8s.io/apiserver/pkg/cel/library/cidr.go`.

use super::{Called, Meter, Overloads, convert, converts, entry, get, text};
use crate::{error::Error, value::Value};
use ipnet::IpNet;
use std::net::IpAddr;

opaque!(IpAddr, "net.IP");
opaque!(IpNet, "net.CIDR");

pub(super) const FUNCTIONS: &[Overloads] = &[
    entry("ip", "string -> net.IP", |args, meter| {
        convert(args, meter, address)
    }),
    entry("isIP", "string -> bool", |args, meter| {
        converts(args, meter, address)
    }),
    entry("ip.isCanonical", "string -> bool", is_canonical),
    entry("string", "net.IP -> string", |args, _| {
        get(args, |ip: &IpAddr| ip.to_string().into())
    }),
    entry("family", ".net.IP -> int", |args, _| {
        get(args, |ip: &IpAddr| {
            Value::Int(if ip.is_ipv4() { 4 } else { 6 })
        })
    }),
    entry("isUnspecified", ".net.IP -> bool", |args, _| {
        get(args, |ip: &IpAddr| ip.is_unspecified().into())
    }),
    entry("isLoopback", ".net.IP -> bool", |args, _| {
        get(args, |ip: &IpAddr| ip.is_loopback().into())
    }),
    entry("isLinkLocalMulticast", ".net.IP -> bool", |args, _| {
        get(args, |ip| is_link_local_multicast(*ip).into())
    }),
    entry("isLinkLocalUnicast", ".net.IP -> bool", |args, _| {
        get(args, |ip| is_link_local(*ip).into())
    }),
    entry("isGlobalUnicast", ".net.IP -> bool", |args, _| {
        get(args, |ip| is_global(*ip).into())
    }),
    entry("cidr", "string -> net.CIDR", |args, meter| {
        convert(args, meter, range)
    }),
    entry("isCIDR", "string -> bool", |args, meter| {
        converts(args, meter, range)
    }),
    entry("string", "net.CIDR -> string", |args, _| {
        get(args, |net: &IpNet| net.to_string().into())
    }),
    entry("ip", ".net.CIDR -> net.IP", |args, _| {
        get(args, |net: &IpNet| Value::opaque(net.addr()))
    }),
    entry("masked", ".net.CIDR -> net.CIDR", |args, _| {
        get(args, |net: &IpNet| Value::opaque(net.trunc()))
    }),
    entry("prefixLength", ".net.CIDR -> int", |args, _| {
        get(args, |net: &IpNet| Value::Int(net.prefix_len().into()))
    }),
    entry(
        "containsIP",
        ".net.CIDR, string -> bool; .net.CIDR, net.IP -> bool",
        |args, meter| contains(args, meter, address, false),
    ),
    entry(
        "containsCIDR",
        ".net.CIDR, string -> bool; .net.CIDR, net.CIDR -> bool",
        |args, meter| contains(args, meter, range, true),
    ),
];

fn address(text: &str) -> Result<IpAddr, String> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical() == ip => Ok(ip),
        Ok(_) => Err(format!("IPv4-mapped IPv6 address {text:?} is not allowed")),
        Err(_) if text.contains('%') => Err(format!(
            "IP address {text:?} with zone value is not allowed"
        )),
        Err(why) => Err(format!(
            "IP Address {text:?} parse error during conversion from string: {why}"
        )),
    }
}

fn range(text: &str) -> Result<IpNet, String> {
    let failed = |why| format!("network address parse error during conversion from string: {why}");
    let (ip, digits) = text.rsplit_once('/').unwrap_or((text, ""));
    let (ip, length) = (address(ip).map_err(failed)?, digits.parse::<u8>().ok());
    let range = length
        .filter(|length| length.to_string() == digits)
        .and_then(|length| IpNet::new(ip, length).ok());
    range.ok_or_else(|| failed(format!("{text:?} has no valid prefix length")))
}

fn is_canonical<'a>(args: &[Value<'a>], meter: &mut Meter) -> Called<'a> {
    let [Value::String(text)] = args else {
        return Ok(None);
    };
    meter.traverse(2 * args[0].size())?;
    Ok(Some(
        (address(text).map_err(Error::failed)?.to_string() == **text).into(),
    ))
}

fn contains<T: crate::value::Opaque + Copy + Into<IpNet>>(
    args: &[Value<'_>],
    meter: &mut Meter,
    parse: fn(&str) -> Result<T, String>,
    is_range: bool,
) -> Called<'static> {
    let [outer, inner] = args else {
        return Ok(None);
    };
    let Some(outer) = outer.downcast::<IpNet>() else {
        return Ok(None);
    };
    let bytes = u64::from(outer.prefix_len()).div_ceil(8);
    meter.charge((2 * bytes).div_ceil(10) + u64::from(is_range) * (bytes.div_ceil(10) + 1))?;
    let parsed = text(&args[1..], meter)?
        .map(parse)
        .transpose()
        .map_err(Error::failed)?;
    let inner: Option<IpNet> = parsed.or(inner.downcast().copied()).map(Into::into);
    Ok(inner.map(|inner| outer.contains(&inner).into()))
}

fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_link_local_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

fn is_global(ip: IpAddr) -> bool {
    !(ip.is_unspecified()
        || ip.is_loopback()
        || ip.is_multicast()
        || is_link_local(ip)
        || ip == std::net::Ipv4Addr::BROADCAST)
}
