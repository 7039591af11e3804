// All text on a canvas. A label is written whole and on a free place, or it is left out.

const FONTS = {
  small: { size: 10, weight: 400 },
  normal: { size: 11, weight: 400 },
  bold: { size: 11, weight: 600 },
  large: { size: 12, weight: 600 },
};
/** Pixels of background on both sides of a text. */
const LABEL_PADDING = 2;
/** Height of the strips by which labels are indexed, in pixels. No label is higher. */
const STRIP = 16;

const cssFont = (font) => `${font.weight} ${font.size}px system-ui, sans-serif`;

/** The labels of one frame. Labels that are added first have priority. */
class Labels {
  /** Labels stay between `left` and `right`. */
  constructor(ctx, left, right) {
    Object.assign(this, { ctx, left, right });
    this.strips = new Map();
  }

  /** Returns the width of a label, with its padding. */
  measure(text, font = FONTS.normal) {
    this.ctx.font = cssFont(font);
    return this.ctx.measureText(text).width + 2 * LABEL_PADDING;
  }

  /**
   * Adds the first of `texts` that has room between `x` and `until`, with its middle at the height `y`. With `slides`,
   * a label moves to the left to end at `until`. `gap` is the least horizontal distance from other labels.
   * Returns the label, or null if no text has room.
   */
  add(texts, x, y, { colour, back, font = FONTS.normal, until = this.right, slides = false, gap = 0 }) {
    const end = Math.min(until, this.right);
    const strip = Math.floor(y / STRIP);
    const near = [strip - 1, strip, strip + 1].flatMap((number) => this.strips.get(number) ?? [])
      .filter((other) => Math.abs(other.y - y) < (other.font.size + font.size) / 2 + 0.5);
    for (const text of texts) {
      const width = this.measure(text, font);
      const from = slides ? Math.max(this.left, Math.min(x, end - width)) : x;
      if (from < this.left || from > end - width) continue;
      if (near.some((other) => from < other.x + other.width + gap && other.x < from + width + gap)) continue;
      const label = { text, x: from, y, width, colour, back, font };
      if (!this.strips.has(strip)) this.strips.set(strip, []);
      this.strips.get(strip).push(label);
      return label;
    }
    return null;
  }

  /** Writes the labels. This is the last step of a frame, so that no line or bar covers them. */
  paint() {
    const { ctx } = this;
    ctx.textBaseline = "middle";
    for (const { text, x, y, width, colour, back, font } of [...this.strips.values()].flat()) {
      if (back) {
        ctx.fillStyle = back;
        ctx.fillRect(x, y - font.size / 2 - 1, width, font.size + 2);
      }
      ctx.font = cssFont(font);
      ctx.fillStyle = colour;
      ctx.fillText(text, x + LABEL_PADDING, y + 0.5);
    }
  }
}

/** Returns a text and its shorter forms, each with one word less. */
function shortenings(text) {
  const words = text.split(" ");
  return words.map((_, dropped) => words.slice(0, words.length - dropped).join(" ") + (dropped > 0 ? " …" : ""));
}
