use super::*;
use serde_json::json;

fn matches_gpu(source: &str) -> Result<bool, String> {
    let spec = json!({ "driver": "gpu.io", "devices": [{
        "name": "gpu-0",
        "attributes": {
            "model": { "string": "A100" }, "ecc": { "bool": true },
            "firmware": { "version": "1.10.2+b7" }, "pci.io/bus": { "int": 3 },
        },
        "capacity": { "memory": { "value": "80Gi" } },
    }] });
    let slice = crate::devices::slice(&serde_json::from_value(spec).unwrap());
    CelSelector::new(source).matches(&slice.driver, &slice.devices[0])
}

#[test]
fn expressions_can_use_the_device_and_kubernetes_functions() {
    for source in [
        "device.driver == 'gpu.io' && !device.allowMultipleAllocations",
        "device.attributes['gpu.io'].ecc && device.attributes['pci.io'].bus in [3, 4]",
        "device.attributes['gpu.io'].model.lowerAscii().matches('^a[0-9]+$')",
        "has(device.attributes['gpu.io'].model) && !has(device.attributes['other.io'].model)",
        "device.attributes['other.io'].?model.orValue('none') == 'none'",
        "'pci.io' in device.attributes && size(device.attributes) == 2",
        "device.attributes.exists(d, device.attributes[d].bus == 3)",
        "[1, 2, 3].filter(n, n > 1).map(n, n * 2) == [4, 6] && type(1) == int",
        "cel.bind(g, device.attributes['gpu.io'], g.ecc && g.model == 'A100')",
        "device.capacity['gpu.io'].memory.compareTo(quantity('80G')) == 1",
        "device.capacity['gpu.io'].memory == quantity('81920Mi')",
        "quantity('1k').add(24).sub(quantity('1Ki')).sign() == 0",
        "quantity('1500m').asApproximateFloat() == 1.5 && !quantity('1500m').isInteger()",
        "quantity('2Ki').asInteger() == 2048 && isQuantity('1e3') && !isQuantity('1GB')",
        "device.attributes['gpu.io'].firmware.isGreaterThan(semver('1.9.0'))",
        "device.attributes['gpu.io'].firmware == semver('1.10.2')",
        "cel.bind(v, semver('v1.02', true), [v.major(), v.minor(), v.patch()] == [1, 2, 0])",
        "semver('1.0.0-rc.1').isLessThan(semver('1.0.0')) && !isSemver('v1.0')",
    ] {
        assert_eq!(matches_gpu(source), Ok(true), "{source}");
        assert_eq!(matches_gpu(&format!("!({source})")), Ok(false), "{source}");
    }
}

#[test]
fn invalid_expressions_return_an_error() {
    for (source, error) in [
        ("", "CEL compile error"),
        ("device.driver ==", "CEL compile error"),
        ("device.driver", "not bool"),
        ("device.attributes['gpu.io'].colour == 'red'", "colour"),
        ("quantity('much').sign() == 1", "quantities must match"),
        ("quantity('1').isLessThan(semver('1.0.0'))", "overload"),
        ("isOdd(1)", "isOdd"),
    ] {
        let message = matches_gpu(source).unwrap_err();
        assert!(message.contains(error), "{source}: {message}");
    }
}

#[test]
fn expressions_over_the_limits_return_an_error() {
    let nested = |open: &str, n| format!("{}true{}", open.repeat(n), ")".repeat(n));
    let growing = |step| format!("cel.bind(s, 'aaaa', {})", nested(step, 20));
    let loops = nested("[0,1,2,3,4,5,6,7,8,9].all(i, ", 12);
    for (source, error) in [
        (format!("{loops} || true"), "cost limit"),
        (growing("cel.bind(s, s.replace('a', s), "), "cost limit"),
        (
            growing("cel.bind(s, dyn([s, s, s]), ").replace("true", "s == s"),
            "cost limit",
        ),
        (nested("(", 4_000), "compile error"),
        ("a?b:".repeat(2_000) + "c", "compile error"),
        ("1+".repeat(5_100) + "1", "compile error"),
        ("a".to_owned() + &".f".repeat(5_100), "compile error"),
        ("a".to_owned() + &"[0]".repeat(3_400), "compile error"),
        ("1+".repeat(30) + "1", "not bool"),
        ("a||".repeat(3_000) + "a", "error"),
        ("!".repeat(9_001) + "a", "error"),
    ] {
        let message = matches_gpu(&source).unwrap_err();
        assert!(message.contains(error), "{source}: {message}");
    }
}
