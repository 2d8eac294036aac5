//! The steps that an operator takes after reading a refusal.

/// Returns the script that does what `message` advises for the data directory `dir`. What the
/// script prints becomes the flags of the next start. `backup` is from before the damage.
pub(super) fn script(message: &str, dir: &str, has_other_servers: bool) -> Option<String> {
    let has = |text: &str| message.contains(text);
    let word_after = |text: &str| message.split_once(text)?.1.split_whitespace().next();

    if has("luthier member add") && has("luthier snapshot restore") {
        let moved =
            word_after("To recover, move ").map(|store| format!("mv {store} $(mktemp -dp .)"));
        let next = if has_other_servers {
            "luthier member add -d h2 | grep -o -e '--server.*'".to_owned()
        } else {
            format!(
                "luthier snapshot restore backup/snapshot.db -d {dir} --bump-revision 1000000000 >&2"
            )
        };
        Some(format!("{}\n{next}", moved.unwrap_or_default()))
    } else if has("Copy that directory from another server or a backup") {
        Some(format!("cp -aT backup/pki {dir}/pki"))
    } else if let Some(file) = word_after("To recover, remove ") {
        Some(format!("rm {}", file.trim_end_matches(',')))
    } else if has("remove that directory and restart") {
        Some(format!(
            "rm -r {}",
            word_after(" in ")?.trim_end_matches(':')
        ))
    } else if has("luthier down") {
        Some(format!("luthier down --max-grace-period 0 -d {dir} >&2"))
    } else if has("kubectl delete node") {
        Some(format!(
            "kubectl delete node {dir} >&2; echo --token $(luthier token create)"
        ))
    } else if has("--forget-flags all") {
        Some("echo --forget-flags all".to_owned())
    } else if has("apply with --defaults") {
        Some("echo --defaults 0.1.1".to_owned())
    } else if has("give a token") {
        Some("echo --token $(luthier token create)".to_owned())
    } else {
        None
    }
}
