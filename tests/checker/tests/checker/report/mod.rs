//! Tests the report page with a synthetic history, partly in a real browser.

mod browser;
mod data;
mod fixture;

use flotilla_checker::report;

/// The minimum number of occurrences of each DOM fragment in the rendered page of the failing run.
const EXPECTED_ELEMENTS: [(usize, &str); 13] = [
    (1, "data-drawn=\"yes\""),
    (1, "id=\"timeline\"><svg"),
    (5, "data-fault="),
    (6, "data-role=\"leader\""),
    (1, "data-role=\"candidate\""),
    (1, "data-state=\"down\""),
    (1, "data-state=\"paused\""),
    (1, "data-state=\"unresponsive\""),
    (12, "data-phase=\"serving\""),
    (1, "data-phase=\"pulling\""),
    (1, "data-phase=\"sealed\""),
    (2, "data-annotation=\"elected\""),
    (1, "class=\"operation impossible\""),
];

fn missing_elements(rendered: &browser::RenderedPage) -> Vec<String> {
    let too_few = |(least, part): &&(usize, &str)| rendered.dom.matches(part).count() < *least;
    let parts = EXPECTED_ELEMENTS.iter().filter(too_few);
    let mut missing: Vec<_> = parts.map(|(least, part)| format!("{part}, {least} times")).collect();
    if rendered.dom.contains("data-errors") {
        missing.push("a page without errors".to_owned());
    }
    missing.extend(rendered.console.iter().map(|line| format!("an empty console, but it has: {line}")));
    missing
}

mod interop {
    use super::*;

    #[test]
    fn browser_renders_all_sections() {
        let chromium = flotilla_test_support::tools::system("chromium");
        let rendered = browser::open(
            &chromium,
            "all",
            &report::page(&fixture::history(20_000, fixture::Anomaly::StaleRead)),
        );
        let missing = missing_elements(&rendered);
        assert!(missing.is_empty(), "missing:\n{}", missing.join("\n"));
        assert!(
            rendered.dom.contains("<title>sim seed 4711</title>"),
            "a script in a key ran and changed the title"
        );
        assert!(!rendered.dom.contains("<script>document.title"), "a key was parsed as markup");
    }

    #[test]
    fn page_without_data_fails_browser_check() {
        let chromium = flotilla_test_support::tools::system("chromium");
        let page = report::page(&fixture::history(2_000, fixture::Anomaly::StaleRead));
        let (before, rest) = page.split_once("id=\"data\">").expect("the data element");
        let after = rest.split_once("</script>").expect("the end of the data element").1;
        let rendered = browser::open(&chromium, "empty", &format!("{before}id=\"data\"></script>{after}"));
        let missing = missing_elements(&rendered);
        assert!(
            missing.len() > EXPECTED_ELEMENTS.len(),
            "the browser check is too weak: a page without data lacks only:\n{}",
            missing.join("\n")
        );
    }
}

#[test]
fn passing_run_shows_no_failures() {
    let page = report::page(&fixture::history(2_000, fixture::Anomaly::None));
    assert!(page.contains("Passed: no violations found"));
    assert!(!page.contains("class=\"red\"") && !page.contains("id=\"violations\""));
}

#[test]
fn long_run_produces_small_page() {
    for lines in [fixture::history(100_000, fixture::Anomaly::StaleRead), fixture::large_history()] {
        let page = report::page(&lines);
        assert!(page.len() < 2_000_000, "{} bytes", page.len());
    }
}

#[test]
fn history_text_is_never_rendered_as_markup() {
    let mut lines = fixture::history(100, fixture::Anomaly::StaleRead);
    let evil = "</script><script>alert(1)</script><!--";
    for line in &mut lines {
        use flotilla_checker::history::HistoryLine;
        match line {
            HistoryLine::Run(run) => {
                run.command = evil.into();
                run.kind = evil.into();
                run.version = evil.into();
                run.params.insert(evil.into(), evil.into());
            }
            HistoryLine::Fault(fault) => {
                fault.kind = evil.into();
                fault.detail = evil.into();
                fault.evidence = evil.into();
            }
            HistoryLine::Event(event) => event.name = evil.into(),
            HistoryLine::Violation(violation) => violation.check = evil.into(),
            HistoryLine::End(end) => {
                end.counts.insert(evil.into(), 1);
            }
            _ => {}
        }
    }
    let page = report::page(&lines);
    assert!(!page.contains(evil) && !page.contains("<script>alert") && !page.contains("<!--"), "{page}");
}

#[test]
fn degenerate_histories_render() {
    use flotilla_checker::history::{HistoryLine, RunEnd, Violation};
    assert!(report::page(&[]).contains("Inconclusive: the history is incomplete"));
    let end = HistoryLine::End(RunEnd { at_ns: u64::MAX, healed_ns: Some(0), ..RunEnd::default() });
    assert!(report::page(&[end]).contains("Inconclusive: no operation was acknowledged"));
    let violation = Violation {
        at_ns: u64::MAX,
        check: "single-owner".into(),
        message: String::new(),
        key: Some("never used".into()),
    };
    assert!(report::page(&[HistoryLine::Violation(violation)]).contains("Failed: single-owner"));
}
