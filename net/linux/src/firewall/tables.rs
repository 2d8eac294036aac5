//! Lists the nftables tables of other programs over netlink, which needs no process.
//!
//! The numbers are those of `linux/netfilter/nf_tables.h`.

use super::ruleset::{Hook, NODE_PREFIX};
use crate::{
    family::Family,
    nfnetlink::{Messages, NLM_F_DUMP, Socket, find},
};
use std::io;

/// The families that see IP packets: nft's name, the kernel's number, and the IP families.
const FAMILIES: [(&str, u8, &[Family]); 3] = [
    ("inet", 1, &Family::ALL),
    ("ip", 2, &[Family::V4]),
    ("ip6", 10, &[Family::V6]),
];
const NFT_MSG_GETTABLE: u16 = 0xa01;
const NFT_MSG_GETCHAIN: u16 = 0xa04;
const NFT_MSG_GETRULE: u16 = 0xa07;
/// The table's name, in messages about tables, chains and rules alike.
const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_TABLE_HANDLE: u16 = 4;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_RULE_HANDLE: u16 = 3;
const NFT_TABLE_F_DORMANT: u32 = 1;
const NFT_TABLE_F_OWNER: u32 = 2;
/// `NF_INET_LOCAL_IN`, `NF_INET_FORWARD` and `NF_INET_LOCAL_OUT`.
const HOOKS: [u32; 3] = [1, 2, 3];

/// A table that filters input, forwarded or output packets, or that has a node's chains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) family: &'static str,
    pub(super) name: String,
    pub(super) ip_families: &'static [Family],
    /// Whether only the process that created it can change it.
    pub(super) is_owned: bool,
    /// Whether its name and those of its base chains are those that iptables-nft uses.
    pub(super) is_of_iptables: bool,
    pub(super) has_node_chain: bool,
    /// Changes when the table is replaced, or gains or loses a chain, a policy or a rule.
    digest: u32,
}

/// Blocks.
pub(super) fn list() -> io::Result<Vec<Table>> {
    let mut socket = Socket::open()?;
    let mut found = vec![];
    for (family, number, ip_families) in FAMILIES {
        let chains = dump(&mut socket, NFT_MSG_GETCHAIN, number)?;
        for table in dump(&mut socket, NFT_MSG_GETTABLE, number)? {
            let name = text(&table, NFTA_TABLE);
            let flags = integer(&table, &[NFTA_TABLE_FLAGS]).unwrap_or_default();
            if name.starts_with(NODE_PREFIX) || flags & NFT_TABLE_F_DORMANT != 0 {
                continue;
            }

            let mut digest = crc32fast::Hasher::new();
            digest.update(find(&table, &[NFTA_TABLE_HANDLE]).unwrap_or_default());
            let mut base_chains = vec![];
            let mut has_node_chain = false;
            for chain in chains
                .iter()
                .filter(|chain| text(chain, NFTA_TABLE) == name)
            {
                let chain_name = text(chain, NFTA_CHAIN_NAME);
                digest.update(chain_name.as_bytes());
                digest.update(find(chain, &[NFTA_CHAIN_POLICY]).unwrap_or_default());
                has_node_chain |= chain_name.starts_with(NODE_PREFIX);
                base_chains.extend(is_filter(chain).then_some(chain_name));
            }
            let has_built_in_names = base_chains.iter().all(|c| Hook::of_built_in(c).is_some());
            let has_names_of_iptables = family != "inet" && has_built_in_names;
            // These tables of iptables change packets, and native rules would make them unreadable.
            let is_for_marks =
                has_names_of_iptables && ["mangle", "raw", "security"].contains(&name);
            if is_for_marks || (base_chains.is_empty() && !has_node_chain) {
                continue;
            }

            let mut request = Messages::default();
            request.message(NFT_MSG_GETRULE, NLM_F_DUMP, number, 0, |body| {
                body.string(NFTA_TABLE, name);
            });
            socket.request(&request, |rule| {
                digest.update(find(rule, &[NFTA_RULE_HANDLE]).unwrap_or_default());
            })?;
            found.push(Table {
                family,
                name: name.to_owned(),
                ip_families,
                is_owned: flags & NFT_TABLE_F_OWNER != 0,
                is_of_iptables: has_names_of_iptables && name == "filter",
                has_node_chain,
                digest: digest.finalize(),
            });
        }
    }
    Ok(found)
}

fn is_filter(chain: &[u8]) -> bool {
    let hook = integer(chain, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM]);
    hook.is_some_and(|hook| HOOKS.contains(&hook)) && text(chain, NFTA_CHAIN_TYPE) == "filter"
}

fn dump(socket: &mut Socket, kind: u16, family: u8) -> io::Result<Vec<Vec<u8>>> {
    let mut request = Messages::default();
    request.message(kind, NLM_F_DUMP, family, 0, |_| {});
    let mut objects = vec![];
    socket.request(&request, |object| objects.push(object.to_vec()))?;
    Ok(objects)
}

fn text(object: &[u8], attribute: u16) -> &str {
    let bytes = find(object, &[attribute]).unwrap_or_default();
    str::from_utf8(bytes)
        .unwrap_or_default()
        .trim_end_matches('\0')
}

fn integer(object: &[u8], path: &[u16]) -> Option<u32> {
    Some(u32::from_be_bytes(*find(object, path)?.first_chunk()?))
}
