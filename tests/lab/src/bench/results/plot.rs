//! Draws line and bar charts as SVG.

use std::fmt::Write;

use super::grouped;

/// A palette that is safe for colour-blind readers.
pub(super) const BLUE: &str = "#0072b2";
pub(super) const ORANGE: &str = "#d55e00";
pub(super) const GREEN: &str = "#009e73";
pub(super) const GREY: &str = "#999999";

const IMAGE_WIDTH: f64 = 880.0;
/// The height of a panel with its labels, and that of the plot area inside it.
const PANEL_HEIGHT: f64 = 280.0;
const PLOT_HEIGHT: f64 = 190.0;
const MARGIN_LEFT: f64 = 70.0;
const MARGIN_RIGHT: f64 = 30.0;
const MARGIN_TOP: f64 = 40.0;
/// A line with more points than this has no markers.
const MARKERS_MAX: usize = 12;
/// The share of a category's width that its bars take.
const BARS_SHARE: f64 = 0.9;

/// One chart.
pub(super) struct Panel {
    pub title: String,
    pub x_axis: XAxis,
    /// Whether the y axis is logarithmic. Otherwise it starts at 0.
    pub is_logarithmic: bool,
    pub series: Vec<Series>,
}

/// The x axis of a panel, with its label.
pub(super) enum XAxis {
    /// An axis that starts at 0.
    Linear(&'static str),
    /// An axis with a tick at each point.
    Logarithmic(&'static str),
    /// The names of groups of bars. The x of a point is an index into them.
    Categories(Vec<String>),
}

/// A line, or the bars of one colour.
pub(super) struct Series {
    pub name: &'static str,
    pub colour: &'static str,
    pub points: Vec<(f64, f64)>,
}

/// Returns an SVG image with `columns` panels in each row.
pub(super) fn plot(panels: &[Panel], columns: usize) -> String {
    let panel_width = IMAGE_WIDTH / columns as f64;
    let height = PANEL_HEIGHT * panels.len().div_ceil(columns) as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {IMAGE_WIDTH} {height}\" \
         font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n"
    );
    for (index, panel) in panels.iter().enumerate() {
        let left = panel_width * (index % columns) as f64 + MARGIN_LEFT;
        let top = PANEL_HEIGHT * (index / columns) as f64 + MARGIN_TOP;
        let _ = writeln!(svg, "<g transform=\"translate({left:.0},{top:.0})\">");
        panel.draw(&mut svg, panel_width - MARGIN_LEFT - MARGIN_RIGHT);
        svg.push_str("</g>\n");
    }
    svg + "</svg>\n"
}

impl Panel {
    fn draw(&self, svg: &mut String, width: f64) {
        let _ = writeln!(svg, "<text y=\"-18\" font-weight=\"bold\">{}</text>", self.title);
        let (xs, ys): (Vec<f64>, Vec<f64>) =
            self.series.iter().flat_map(|series| &series.points).copied().unzip();
        let y_scale = if self.is_logarithmic { Scale::powers_of_ten(&ys) } else { Scale::linear(&ys) };
        for tick in &y_scale.ticks {
            let y = y_scale.y(*tick);
            let _ = writeln!(svg, "<line x2=\"{width}\" y1=\"{y:.1}\" y2=\"{y:.1}\" stroke=\"#ddd\"/>");
            text(svg, (-6.0, y + 4.0), "end", &label(*tick));
        }
        match &self.x_axis {
            XAxis::Linear(name) => self.draw_lines(svg, name, (&Scale::linear(&xs), &y_scale), width),
            XAxis::Logarithmic(name) => self.draw_lines(svg, name, (&Scale::at_values(xs), &y_scale), width),
            XAxis::Categories(names) => self.draw_bars(svg, names, &y_scale, width),
        }
        if self.series.len() > 1 {
            let mut x = 5.0;
            let y = PLOT_HEIGHT + 34.0;
            for Series { name, colour, .. } in &self.series {
                let _ = writeln!(svg, "<circle cx=\"{x}\" cy=\"{}\" r=\"5\" fill=\"{colour}\"/>", y - 4.0);
                text(svg, (x + 9.0, y), "start", name);
                x += 28.0 + 7.0 * name.len() as f64;
            }
        }
    }

    fn draw_lines(&self, svg: &mut String, x_name: &str, (x_scale, y_scale): (&Scale, &Scale), width: f64) {
        for tick in &x_scale.ticks {
            let x = x_scale.fraction(*tick) * width;
            let _ = writeln!(svg, "<line x1=\"{x:.1}\" x2=\"{x:.1}\" y2=\"{PLOT_HEIGHT}\" stroke=\"#eee\"/>");
            text(svg, (x, PLOT_HEIGHT + 16.0), "middle", &label(*tick));
        }
        text(svg, (width, PLOT_HEIGHT + 34.0), "end", x_name);
        for Series { colour, points, .. } in &self.series {
            let pixels: Vec<_> =
                points.iter().map(|(x, y)| (x_scale.fraction(*x) * width, y_scale.y(*y))).collect();
            let path = pixels.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect::<Vec<_>>().join(" ");
            let (markers, stroke) =
                if pixels.len() <= MARKERS_MAX { (&pixels[..], 2.0) } else { (&[][..], 1.2) };
            let _ = writeln!(
                svg,
                "<polyline points=\"{path}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"{stroke}\"/>"
            );
            for (x, y) in markers {
                let _ = writeln!(svg, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{colour}\"/>");
            }
        }
    }

    fn draw_bars(&self, svg: &mut String, names: &[String], y_scale: &Scale, width: f64) {
        let category_width = width / names.len().max(1) as f64;
        for (index, name) in names.iter().enumerate() {
            text(svg, ((index as f64 + 0.5) * category_width, PLOT_HEIGHT + 16.0), "middle", name);
        }
        let bar_width = category_width * BARS_SHARE / self.series.len().max(1) as f64;
        svg.push_str("<g font-size=\"10\">\n");
        for (index, Series { colour, points, .. }) in self.series.iter().enumerate() {
            for (category, value) in points {
                let x = (category + (1.0 - BARS_SHARE) / 2.0) * category_width + index as f64 * bar_width;
                let y = y_scale.y(*value);
                let _ = writeln!(
                    svg,
                    "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{:.1}\" fill=\"{colour}\"/>",
                    bar_width - 2.0,
                    PLOT_HEIGHT - y
                );
                let rounded = match *value {
                    ..100.0 => format!("{value:.1}"),
                    100.0..1000.0 => format!("{value:.0}"),
                    _ => format!("{:.1}k", value / 1e3),
                };
                text(svg, (x + bar_width / 2.0 - 1.0, y - 4.0), "middle", &rounded);
            }
        }
        svg.push_str("</g>\n");
    }
}

fn text(svg: &mut String, (x, y): (f64, f64), anchor: &str, content: &str) {
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{content}</text>");
}

fn label(tick: f64) -> String {
    if tick >= 1000.0 { grouped(tick) } else { ((tick * 1e6).round() / 1e6).to_string() }
}

/// The range of an axis, which runs from its first tick to its last.
struct Scale {
    ticks: Vec<f64>,
    is_logarithmic: bool,
}

impl Scale {
    /// Returns a scale from 0 that covers `values` in at most five steps of 1, 2 or 5 times a power of ten.
    fn linear(values: &[f64]) -> Self {
        let high = values.iter().copied().filter(|value| *value > 0.0).reduce(f64::max).unwrap_or(1.0);
        let power = 10_f64.powf((high / 5.0).log10().floor());
        let factor = [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power * 5.0 >= high);
        let step = factor.unwrap_or(10.0) * power;
        let ticks = (0..=(high / step).ceil() as u32).map(|index| f64::from(index) * step);
        Self { ticks: ticks.collect(), is_logarithmic: false }
    }

    /// Returns the smallest logarithmic scale between powers of ten that covers the positive `values`.
    fn powers_of_ten(values: &[f64]) -> Self {
        let exponents = || values.iter().filter(|value| **value > 0.0).map(|value| value.log10());
        let low = exponents().reduce(f64::min).unwrap_or(0.0).floor() as i32;
        let high = (exponents().reduce(f64::max).unwrap_or(0.0).ceil() as i32).max(low + 1);
        Self { ticks: (low..=high).map(|exponent| 10_f64.powi(exponent)).collect(), is_logarithmic: true }
    }

    /// Returns a logarithmic scale with a tick at each of the positive `values`.
    fn at_values(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        values.dedup();
        Self { ticks: values, is_logarithmic: true }
    }

    /// Returns the position of `value` on the axis, from 0 to 1.
    fn fraction(&self, value: f64) -> f64 {
        let [low, .., high] = self.ticks[..] else { return 0.5 };
        let value = value.clamp(low, high);
        if self.is_logarithmic {
            (value / low).ln() / (high / low).ln()
        } else {
            (value - low) / (high - low)
        }
    }

    /// Returns the distance of `value` from the top of the plot area.
    fn y(&self, value: f64) -> f64 {
        (1.0 - self.fraction(value)) * PLOT_HEIGHT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_cover_their_values_with_round_ticks() {
        let labels = |scale: Scale| scale.ticks.into_iter().map(label).collect::<Vec<_>>().join(" ");
        assert_eq!(labels(Scale::powers_of_ten(&[700.0, 0.0, 9000.0])), "100 1,000 10,000");
        assert_eq!(labels(Scale::linear(&[0.3, 0.7])), "0 0.2 0.4 0.6 0.8");
        assert_eq!(labels(Scale::linear(&[61_800.0])), "0 20,000 40,000 60,000 80,000");
        assert!((Scale::at_values(vec![256.0, 1.0, 1.0]).fraction(16.0) - 0.5).abs() < 1e-9);
    }

    #[test]
    fn empty_single_and_zero_values_have_finite_positions() {
        for points in [vec![], vec![(1.0, 0.0)], vec![(1.0, 0.0), (2.0, 5.0)]] {
            let x_axes = [XAxis::Linear("x"), XAxis::Logarithmic("x"), XAxis::Categories(Vec::new())];
            for (x_axis, is_logarithmic) in x_axes.into_iter().zip([true, false, false]) {
                let series = vec![Series { name: "a", colour: BLUE, points: points.clone() }];
                let svg = plot(&[Panel { title: String::new(), x_axis, is_logarithmic, series }], 1);
                assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
            }
        }
    }
}
