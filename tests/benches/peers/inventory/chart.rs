//! Draws the results of the [sweep](super::sweep) as an SVG file.
//!
//! The background is transparent, so every colour must be legible on both a light and a dark page.

use std::error::Error;
use std::path::Path;

use plotters::coord::Shift;
use plotters::element::DashedPathElement;
use plotters::prelude::*;

use super::locks::{Kind, WAIT};

const TEXT: RGBColor = RGBColor(0x76, 0x7d, 0x86);
const LIBRARY: RGBColor = RGBColor(0x2f, 0x81, 0xf7);
const HAND_WRITTEN: RGBColor = RGBColor(0xdb, 0x6d, 0x28);
const DASH: u32 = 6;
const GAP: u32 = 4;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type Drawn = Result<(), Box<dyn Error>>;

/// The result of one lock in one case.
pub(super) struct Point {
    pub(super) lock: Kind,
    pub(super) has_carts: bool,
    pub(super) body_ms: u64,
    /// In percent.
    pub(super) load: u32,
    pub(super) p99_wait_ms: f64,
    pub(super) percent_refused: f64,
}

/// The points of one lock and one body time.
struct Line {
    lock: Kind,
    body_ms: u64,
    is_dashed: bool,
}

impl Line {
    fn style(&self) -> ShapeStyle {
        let colour = match self.lock {
            Kind::Library | Kind::Nested => LIBRARY,
            Kind::HandWritten => HAND_WRITTEN,
        };
        colour.stroke_width(2)
    }
}

/// The vertical axis of a row of panels.
struct Measure {
    title: &'static str,
    most: f64,
    of: fn(&Point) -> f64,
}

fn font(size: u32) -> TextStyle<'static> {
    ("sans-serif", size).into_font().color(&TEXT)
}

/// Writes one panel for each measure and kind of order. The second body time gets dashed lines.
pub(super) fn write(path: &Path, points: &[Point], bodies_ms: [u64; 2]) -> Drawn {
    let lines = [Kind::Library, Kind::HandWritten].map(|lock| {
        bodies_ms.map(|body_ms| Line {
            lock,
            body_ms,
            is_dashed: body_ms == bodies_ms[1],
        })
    });
    let lines = lines.as_flattened();
    let refused = points.iter().map(|point| point.percent_refused);
    let measures = [
        Measure {
            title: "p99 wait, ms",
            most: WAIT.as_secs_f64() * 1e3,
            of: |point| point.p99_wait_ms,
        },
        Measure {
            title: "orders refused, %",
            most: refused.fold(1.0, f64::max),
            of: |point| point.percent_refused,
        },
    ];

    let root = SVGBackend::new(path, (840, 560)).into_drawing_area();
    let (legend, panels) = root.split_vertically(32);
    draw_legend(&legend, lines)?;
    for (index, panel) in panels.split_evenly((2, 2)).iter().enumerate() {
        draw_panel(panel, &measures[index / 2], index % 2 == 1, lines, points)?;
    }
    Ok(root.present()?)
}

fn draw_legend(area: &Area<'_>, lines: &[Line]) -> Drawn {
    for (cell, line) in area.split_evenly((1, lines.len())).iter().zip(lines) {
        let sample = [(12, 14), (38, 14)];
        if line.is_dashed {
            cell.draw(&DashedPathElement::new(sample, DASH, GAP, line.style()))?;
        } else {
            cell.draw(&PathElement::new(sample, line.style()))?;
        }
        let label = format!("{}, {} ms bodies", line.lock.name(), line.body_ms);
        cell.draw_text(&label, &font(15), (44, 8))?;
    }
    Ok(())
}

fn draw_panel(
    area: &Area<'_>,
    measure: &Measure,
    has_carts: bool,
    lines: &[Line],
    points: &[Point],
) -> Drawn {
    let orders = if has_carts {
        "Half are carts"
    } else {
        "Single keys"
    };
    let loads = || points.iter().map(|point| point.load);
    let loads = loads().min().unwrap_or(0)..loads().max().unwrap_or(0);
    let mut chart = ChartBuilder::on(area)
        .caption(format!("{orders}: {}", measure.title), font(19))
        .margin(10)
        .margin_right(24)
        .x_label_area_size(40)
        .y_label_area_size(44)
        .build_cartesian_2d(loads, 0.0..measure.most * 1.05)?;
    chart
        .configure_mesh()
        // With 0, plotters never finishes the mesh of an integer axis.
        .max_light_lines(1)
        .light_line_style(TRANSPARENT)
        .bold_line_style(TEXT.mix(0.25))
        .axis_style(TEXT)
        .label_style(font(15))
        .x_labels(7)
        .x_desc("load on the key")
        .x_label_formatter(&|load| format!("{load}%"))
        .y_labels(6)
        .y_label_formatter(&|value| format!("{value}"))
        .draw()?;
    for line in lines {
        let key = (line.lock, line.body_ms, has_carts);
        let series: Vec<_> = points
            .iter()
            .filter(|point| (point.lock, point.body_ms, point.has_carts) == key)
            .map(|point| (point.load, (measure.of)(point)))
            .collect();
        if line.is_dashed {
            chart.draw_series(DashedLineSeries::new(series, DASH, GAP, line.style()))?;
        } else {
            chart.draw_series(LineSeries::new(series, line.style()))?;
        }
    }
    Ok(())
}
