//! The throughput of the mesh in userspace, beside wireguard-go.

use crate::{Outcome, measurements::Measurements};

pub(super) async fn run(measurements: &mut Measurements) -> Outcome {
    let rates = luthier_bench_wireguard::measure()?;
    for (name, rate) in [
        ("WireGuard in userspace", rates.direct),
        ("WireGuard in userspace, relayed", rates.relayed),
        ("wireguard-go", rates.wireguard_go),
    ] {
        measurements.add(format!("net: TCP: {name}"), rate, "Gbit/s");
    }
    measurements.ratio(
        "net: TCP: WireGuard in userspace to wireguard-go",
        rates.ratio(),
    );
    Ok(())
}
