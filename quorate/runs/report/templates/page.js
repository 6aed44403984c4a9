const dark = matchMedia("screen and (prefers-color-scheme: dark)").matches;
function coloured(text) {
  return dark ? text.replace(/#[0-9a-f]{6}/g, (colour) => DARK[colour] || colour) : text;
}
// On narrow screens, charts that stand side by side are put below each other.
function stacked(figure, plot) {
  const axes = Object.keys(figure.layout).filter((key) => /^xaxis\d*$/.test(key) && figure.layout[key].domain);
  if (plot.parentElement.clientWidth >= 640 || figure.data.some((trace) => trace.type === "heatmap")) return;
  plot.classList.add("stacked");
  figure.layout.annotations = (figure.layout.annotations || []).filter((each) => each.name !== "label");
  figure.layout.showlegend = true;
  figure.layout.margin = {...figure.layout.margin, r: 8, l: 52};
  const rows = new Set(axes.map((key) => String(figure.layout[key.replace("x", "y")]?.domain))).size;
  if (axes.length < 2 || axes.length === rows) return;
  const height = (parseFloat(plot.style.height) - 70) / rows;
  let title;
  axes.forEach((key, i) => {
    const across = figure.layout[key], up = figure.layout[key.replace("x", "y")];
    title = up.title?.text ? up.title : title;
    across.domain = [0, 1];
    up.domain = [1 - (i + 0.68) / axes.length, 1 - i / axes.length];
    Object.assign(up, {showticklabels: true, title});
  });
  figure.layout.height = height * axes.length + 70;
  plot.style.height = `${figure.layout.height}px`;
}
// The picture for a paper is light, has the size on the screen, and says in words what it shows.
async function download(drawn) {
  const {name, reading, text} = drawn.about;
  const {width, height} = drawn.getBoundingClientRect();
  const found = await Plotly.toImage(JSON.parse(text), {format: "svg", width, height});
  const escaped = (words) => words.replace(/&/g, "&amp;").replace(/</g, "&lt;");
  const said = `<title>${escaped(name)}</title><desc>${escaped(reading)}</desc>`;
  const svg = decodeURIComponent(found.slice(found.indexOf(",") + 1)).replace(/(<svg[^>]*>)/, (tag) => tag + said);
  const link = document.createElement("a");
  link.setAttribute("href", URL.createObjectURL(new Blob([svg], {type: "image/svg+xml"})));
  link.download = `${name}.svg`;
  link.click();
}
function draw(plot) {
  const data = document.getElementById(plot.id + "-data");
  if (plot.dataset.drawn || !data) return;
  plot.dataset.drawn = "yes";
  const section = plot.closest("section"), figure = JSON.parse(coloured(data.textContent));
  const name = section.querySelector("h2").textContent, reading = section.querySelector(".reading").textContent;
  plot.about = {name, reading, text: data.textContent};
  stacked(figure, plot);
  const plain = (drawn) => Plotly.downloadImage(drawn, {format: "svg", filename: name});
  const svg = {
    name: "svg", title: "Download plot as an SVG", icon: Plotly.Icons.disk,
    click: (drawn) => download(drawn).catch(() => plain(drawn)),
  };
  plot.style.setProperty("--drawn", plot.clientWidth);
  Plotly.newPlot(plot, figure.data, figure.layout, {
    responsive: true, displaylogo: false, displayModeBar: plot.classList.contains("stacked") ? false : "hover",
    toImageButtonOptions: {scale: 3, filename: name},
    modeBarButtons: [["toImage", svg, "zoom2d", "pan2d", "resetScale2d", "autoScale2d"]],
  });
}
function visible(plot) {
  for (let up = plot.closest("details"); up; up = up.parentElement.closest("details")) if (!up.open) return false;
  return true;
}
function drawVisible() {
  for (const plot of document.querySelectorAll(".plot")) if (visible(plot)) draw(plot);
}
for (const details of document.querySelectorAll("details")) details.addEventListener("toggle", drawVisible);
drawVisible();
