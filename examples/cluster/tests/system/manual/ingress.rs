//! The recipe of `docs/features/ingress.md`, with the real Traefik.

mod large {
    use crate::{
        applications::nginx,
        testbed::Testbed,
        wait::{check, eventually},
    };
    use luthier_lab::{Image, Topology, manual::block};

    const PAGE: &str = "Welcome";
    const PROGRAMS: [&str; 4] = ["curl", "newuidmap", "nginx", "traefik"];

    #[test]
    fn traefik_serves_an_ingress_with_root() {
        let testbed = Testbed::with(1, Topology::Link, &PROGRAMS);
        follow_recipe(testbed, &block("traefik-service").text, [80, 443]);
    }

    #[test]
    fn traefik_serves_an_ingress_without_root() {
        let mut testbed = Testbed::with(1, Topology::Link, &PROGRAMS);
        testbed.cluster.run_without_root().unwrap();
        let service = block("traefik-service-without-root");
        follow_recipe(testbed, &service.text, [8080, 8443]);
    }

    fn follow_recipe(mut testbed: Testbed, service: &str, [http, https]: [u16; 2]) {
        let traefik = Image::busybox().unwrap().with_program("traefik").unwrap();
        testbed.push("traefik:v3.7", &traefik);
        testbed.push("nginx:latest", &nginx(PAGE));
        testbed.cluster.start_all(&[]).unwrap();
        testbed.sh("kubectl create deployment web --image=nginx
                    kubectl expose deployment web --port=80
                    kubectl rollout status deployment web");

        testbed.sh(&block("ingress").text);
        eventually("the Ingress has a warning", || {
            let events = testbed.sh("kubectl events --for ingress/web --types Warning");
            check(events, |text| text.contains("NoIngressController"))
        });
        let status = testbed.sh("luthier status");
        assert!(status.contains("ingress default/web: "), "{status}");

        testbed.apply(&block("traefik").text);
        testbed.apply(service);

        let page = testbed.on_host(0, &block("ingress-request").text);
        assert!(page.ends_with(PAGE), "{page}");
        let address = testbed.sh("kubectl get ingress web -o jsonpath={..ingress[0].ip}");
        for url in [
            format!("http://{address}:{http}"),
            format!("https://{address}:{https}"),
        ] {
            let page = testbed.sh(&format!("curl -sSk -H 'Host: web.localhost' {url}"));
            assert_eq!(page, PAGE);
        }
        let status = testbed.sh("luthier status");
        assert!(!status.contains("Unserved"), "{status}");
    }
}
