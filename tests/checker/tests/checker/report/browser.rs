//! Renders report pages in headless Chromium.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A page's DOM after its scripts have run, and the browser's console output.
pub struct RenderedPage {
    pub dom: String,
    pub console: Vec<String>,
}

/// The number of attempts per page. On a busy host, Chromium sometimes hangs during startup. A page that
/// opens a dialog (`alert`) also hangs.
const ATTEMPTS: u32 = 2;
const BROWSER_TIMEOUT: Duration = Duration::from_secs(60);

/// Renders a page. `name` must be unique among the tests, because it names the temporary directory.
pub fn open(chromium: &Path, name: &str, html: &str) -> RenderedPage {
    let dir = std::env::temp_dir().join(format!("flotilla-report-{}-{name}", std::process::id()));
    let rendered = (0..ATTEMPTS).find_map(|attempt| try_open(chromium, &dir.join(attempt.to_string()), html));
    std::fs::remove_dir_all(&dir).expect("remove the temporary directory");
    rendered.unwrap_or_else(|| {
        panic!("chromium did not open a page within {BROWSER_TIMEOUT:?} in {ATTEMPTS} attempts")
    })
}

/// Makes one attempt to render a page. Returns `None` if the browser timed out and was killed.
fn try_open(chromium: &Path, dir: &Path, html: &str) -> Option<RenderedPage> {
    std::fs::create_dir_all(dir).expect("create the temporary directory");
    let page = dir.join("page.html");
    let dom = dir.join("dom");
    let log = dir.join("log");
    std::fs::write(&page, html).expect("write the page");
    let mut browser = Command::new(chromium)
        .args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--no-first-run",
            "--disable-quic",
            "--disable-sync",
        ])
        .args(["--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"])
        .args(["--disable-breakpad", "--enable-logging=stderr", "--window-size=1400,2400", "--dump-dom"])
        .arg(format!("--user-data-dir={}", dir.join("profile").display()))
        .arg(format!("file://{}", page.display()))
        .env("HOME", dir)
        .stdin(Stdio::null())
        .stdout(File::create(&dom).expect("create the DOM file"))
        .stderr(File::create(&log).expect("create the log file"))
        .process_group(0)
        .spawn()
        .expect("chromium starts");
    let exited = wait_for_exit(&mut browser);
    // Kill the whole process group, including Chromium's child processes.
    let group = format!("-{}", browser.id());
    let _ = Command::new("kill").args(["-9", "--", &group]).stderr(Stdio::null()).status();
    let log = std::fs::read(&log).expect("read the log");
    let log = String::from_utf8_lossy(&log).into_owned();
    if !exited {
        println!("chromium hung:\n{log}");
        browser.wait().expect("reap chromium");
        return None;
    }
    let console = log.lines().filter(|line| line.contains("CONSOLE")).map(str::to_owned).collect();
    let dom = std::fs::read(&dom).expect("read the DOM");
    Some(RenderedPage { dom: String::from_utf8_lossy(&dom).into_owned(), console })
}

fn wait_for_exit(browser: &mut Child) -> bool {
    let deadline = Instant::now() + BROWSER_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = browser.try_wait().expect("poll chromium") {
            assert!(status.success(), "chromium failed: {status}");
            return true;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    false
}
