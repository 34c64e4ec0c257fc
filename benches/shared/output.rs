//! Writes reports and plots to `target/bench/`.

use std::path::Path;
use std::{fs, io};

/// Prints a report and saves it as `NAME.md`.
pub fn write_report(name: &str, markdown: &str) -> io::Result<()> {
    println!("\n{}\n", markdown.trim());
    write(&format!("{name}.md"), markdown)
}

/// Saves a plot as `NAME.svg`, next to the report that links to it.
pub fn write_plot(name: &str, svg: &str) -> io::Result<()> {
    write(&format!("{name}.svg"), svg)
}

fn write(file_name: &str, contents: &str) -> io::Result<()> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/bench");
    fs::create_dir_all(&dir)?;
    let path = dir.join(file_name);
    fs::write(&path, contents)?;
    super::progress(&format!("wrote {}", path.display()));
    Ok(())
}
