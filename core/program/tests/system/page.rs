//! Tours of the status page.

use crate::fleet::{ADDRESS, Behavior, Fleet};
use luthier_lab::{Browser, require};
use luthier_orchestrator::fleet::{Availability, Grant};
use serde_json::json;

/// Text that would create an element and clear a terminal if it were not escaped.
const MARKUP: &str = "'></pre><img id=injected src=x>\x1b[2J";
const SHOWN_MARKUP: &str = r"'></pre><img id=injected src=x>\u{1b}[2J";

struct Tour {
    browser: Browser,
    fleet: Fleet,
}

#[test]
fn operator_sees_machines_work_and_output_as_they_change() {
    let mut tour = Tour::start();
    tour.fleet.add_agent("east", 4);

    tour.link_signs_in_and_leaves_no_token_in_the_address();
    tour.markup_stays_text();
    tour.output_is_bounded();
    tour.list_is_filtered_and_paged();
    tour.update_keeps_the_readers_place();
    tour.agents_beyond_the_overview_are_listed();
    tour.lost_server_is_reported_until_it_returns();

    assert!(
        tour.browser.problems.is_empty(),
        "{:?}",
        tour.browser.problems
    );
}

#[test]
fn tenant_sees_only_its_own_work_until_its_token_ends() {
    let mut tour = Tour::start();
    tour.fleet.add_agent("east", 4);
    tour.fleet
        .create(&["blue--mine", "red--theirs"], Behavior::Print, "dunes");
    let token = tour.fleet.issue(&Grant::read_only().with_scope("blue"));

    tour.browser.open(&format!("https://{ADDRESS}/"));
    tour.browser.see("Enter a token");
    tour.browser.screenshot("page-sign-in");
    tour.submit("token", "wrong");
    tour.browser.see("The token is wrong or has ended");
    tour.submit("token", "wrong…");
    tour.browser.see("non-ASCII");

    tour.submit("token", &token);
    tour.see_in("[data-name=mine]", "running");
    tour.browser.see("in the scope blue");
    let text = tour
        .browser
        .evaluate("document.body.textContent")
        .to_string();
    for hidden in ["theirs", "Agents", "Servers", ADDRESS] {
        assert!(!text.contains(hidden), "{text}");
    }
    tour.see_in(".counts [aria-current] b", "1");

    tour.submit("name", "red--theirs");
    tour.browser.see("there is no work");
    tour.browser.evaluate("location.hash = 'agents'");
    tour.browser.see("a token with a scope does not allow this");
    tour.submit("name", "mine");
    tour.browser.see("needs a token with the capability stream");

    tour.fleet.revoke(&token);
    tour.browser.see("The token is wrong or has ended");
    tour.assert("sessionStorage.length == 0 && !document.body.textContent.includes('dunes')");
    assert!(
        tour.browser.problems.is_empty(),
        "{:?}",
        tour.browser.problems
    );
}

impl Tour {
    fn start() -> Self {
        let chromium = require::program("chromium");
        let fleet = Fleet::start();
        Self {
            browser: Browser::start(&chromium, fleet.directory.path()),
            fleet,
        }
    }

    fn link_signs_in_and_leaves_no_token_in_the_address(&mut self) {
        let token = self.fleet.token("client");
        self.browser
            .open(&format!("https://{ADDRESS}/#token={token}"));
        self.see_in(".servers", "healthy");
        self.see_in("[data-name=east]", "0 of 0.4 cores");
        self.assert("location.hash == '' && document.cookie == '' && localStorage.length == 0");

        self.browser.open(&format!("https://{ADDRESS}/"));
        self.browser.see("No work.");
    }

    fn markup_stays_text(&mut self) {
        self.fleet.create(&["odd"], Behavior::Print, MARKUP);
        self.fleet.create(&["crash"], Behavior::Crash, MARKUP);
        self.see_in("[data-name=odd] .cell", SHOWN_MARKUP);
        self.see_in("[data-name=crash]", &format!("code 3: {SHOWN_MARKUP}"));
        self.assert("!('injected' in window)");

        self.browser.click("odd");
        self.see_in(".output", SHOWN_MARKUP);
        self.see_in(".documents", "\"map\": \"'></pre><img id=injected");
        self.see_in(".documents", "\"loaded\": \"'></pre><img id=injected");
        self.assert("!('injected' in window)");
        self.browser.screenshot("page-work");

        self.submit("name", "crash");
        self.see_in("dl .wide", SHOWN_MARKUP);
        self.browser.see("The output is not available");
        self.assert("!('injected' in window)");

        self.submit("name", "<img id=injected src=x>");
        self.see_in("#problem", "<img id=injected src=x>");
        self.assert("!('injected' in window)");
    }

    fn output_is_bounded(&mut self) {
        self.fleet.create(&["flood"], Behavior::Flood, "dunes");
        self.fleet.create(&["hang"], Behavior::Hang, "dunes");

        self.submit("name", "flood");
        self.browser.see("only the first 256 KiB");
        self.assert("document.querySelector('.output').textContent.length == 256 * 1024");
        self.submit("name", "hang");
        self.browser.see("has not sent the output");
    }

    fn list_is_filtered_and_paged(&mut self) {
        let names = Vec::from_iter((100..250).map(|number| format!("queued-{number}")));
        self.fleet.create(&names, Behavior::Print, "dunes");
        self.browser.click("arena");
        self.see_in("[data-name=east]", "0.4 of 0.4 cores");
        self.see_in("[data-name=queued-150]", "Insufficient cpu");
        self.browser.screenshot("page-overview");

        self.browser.click("pending149");
        self.see_in(".counts [aria-current]", "pending");
        self.assert("document.querySelectorAll('#works tbody tr').length == 100");
        self.browser.click("Next page");
        self.browser.see("queued-249");
        self.assert("document.querySelectorAll('#works tbody tr').length == 49");

        self.browser.evaluate("history.back()");
        self.browser.see("queued-150");
    }

    fn update_keeps_the_readers_place(&mut self) {
        self.browser.evaluate(
            "window.link = document.querySelector('[data-name=queued-150] a');
             link.focus();
             window.place = link.getBoundingClientRect().top",
        );
        self.fleet.create(&["added"], Behavior::Print, "dunes");
        self.browser.see("added");
        self.assert("document.activeElement == link && scrollY > 0");
        self.assert("Math.abs(link.getBoundingClientRect().top - place) < 1");

        self.browser
            .evaluate("getSelection().selectAllChildren(link)");
        self.browser.see("paused");
        self.assert("getSelection().toString() == 'queued-150'");
        self.browser.evaluate("getSelection().empty()");
        self.browser.until("document.body.dataset.state == 'live'");
    }

    fn agents_beyond_the_overview_are_listed(&mut self) {
        for number in 1..=8 {
            self.fleet.add_agent(&format!("west-{number}"), 0);
        }
        self.browser.click("All agents");
        self.browser.see("west-8");

        let cordoned = self
            .fleet
            .client
            .set_availability("west-8", Availability::Cordoned);
        self.fleet.runtime.block_on(cordoned).unwrap();
        self.browser.evaluate("location.hash = 'agents=west-7'");
        self.see_in("tbody tr:only-child", "cordoned");
    }

    fn lost_server_is_reported_until_it_returns(&mut self) {
        self.fleet.server.signal("KILL");
        self.fleet.server.wait();
        self.browser.see("Cannot reach the server");
        self.browser.screenshot("page-stale");

        self.fleet.restart_server();
        self.browser.until("document.body.dataset.state == 'live'");
        self.browser.click("Sign out");
        self.browser.see("Enter a token");
        self.assert("sessionStorage.length == 0 && !document.body.textContent.includes('west')");
    }

    fn submit(&mut self, field: &str, text: &str) {
        self.browser.fill(field, text);
        self.browser.press("\r");
    }

    fn see_in(&mut self, selector: &str, text: &str) {
        let element = format!("document.querySelector({})", json!(selector));
        (self.browser).until(&format!("{element}?.textContent.includes({})", json!(text)));
    }

    #[track_caller]
    fn assert(&mut self, condition: &str) {
        assert_eq!(self.browser.evaluate(condition), true, "{condition}");
    }
}
