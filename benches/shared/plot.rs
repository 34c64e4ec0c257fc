//! Renders line charts as SVG. The viewer renders the text, so no fonts are required.

use super::Result;
use plotters::prelude::{
    ChartBuilder, Circle, IntoDrawingArea, IntoLogRange, LineSeries, PathElement, RGBColor, SVGBackend,
    SeriesLabelPosition, WHITE,
};
use plotters::style::{Color, IntoFont, TRANSPARENT};

/// Image size in pixels.
const SIZE: (u32, u32) = (900, 500);
/// The colorblind-safe palette of Okabe and Ito.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(204, 121, 167)];
/// A line chart.
pub struct Plot<'a> {
    /// The title, which should state the durability guarantee.
    pub title: &'a str,
    /// Axis labels, including units.
    pub x: &'a str,
    pub y: &'a str,
    pub lines: Vec<Line>,
}

/// A named data series.
pub struct Line {
    pub name: String,
    pub points: Vec<(f64, f64)>,
}

/// Renders a plot with a logarithmic x-axis and a y-axis that starts at 0. Skips points that are not finite,
/// and fails if none remain.
pub fn draw(plot: &Plot) -> Result<String> {
    let finite = |point: &&(f64, f64)| point.0.is_finite() && point.1.is_finite();
    let all: Vec<(f64, f64)> =
        plot.lines.iter().flat_map(|line| line.points.iter().filter(finite)).copied().collect();
    if all.is_empty() {
        return Err(format!("no data points for {:?}", plot.title).into());
    }
    let min_x = all.iter().map(|point| point.0).fold(f64::INFINITY, f64::min);
    let max = all.iter().fold((0.0, 0.0), |max: (f64, f64), point| (max.0.max(point.0), max.1.max(point.1)));
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        area.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&area)
            .caption(plot.title, ("sans-serif", 22).into_font())
            .margin(12)
            .x_label_area_size(50)
            .y_label_area_size(84)
            .build_cartesian_2d((min_x / 1.2..max.0 * 1.2).log_scale(), 0.0..max.1 * 1.2)?;
        chart
            .configure_mesh()
            .x_desc(plot.x)
            .y_desc(plot.y)
            .x_label_formatter(&|number| format!("{number:.0}"))
            .label_style(("sans-serif", 17))
            .light_line_style(TRANSPARENT)
            .draw()?;
        for (line, color) in plot.lines.iter().zip(COLORS.iter().cycle()) {
            let points: Vec<(f64, f64)> = line.points.iter().filter(finite).copied().collect();
            chart
                .draw_series(LineSeries::new(points.iter().copied(), color.stroke_width(2)))?
                .label(line.name.as_str())
                .legend(|(left, middle)| {
                    PathElement::new([(left, middle), (left + 16, middle)], color.stroke_width(2))
                });
            chart.draw_series(points.into_iter().map(|point| Circle::new(point, 3, color.filled())))?;
        }
        chart
            .configure_series_labels()
            .position(SeriesLabelPosition::UpperLeft)
            .background_style(WHITE.mix(0.85))
            .border_style(RGBColor(160, 160, 160))
            .label_font(("sans-serif", 17))
            .draw()?;
        area.present()?;
    }
    Ok(svg)
}
