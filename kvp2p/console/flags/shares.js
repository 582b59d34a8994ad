// The shares of a split: variants with whole weights, in the order of flagd's `fractional`.
//
// The hash of a user is a point on a line, and the shares divide that line in their order.
// Keeps true: a change moves as few users as this allows. The order stays, a share trades with its
// neighbour first, and weights are scaled only by factors that move no border.

const STEPS = 10_000; // of 0.01 %
const TOTAL_MAX = 2 ** 31 - 1; // flagd's limit

export function totalOf(shares) {
  return shares.reduce((total, { weight }) => total + weight, 0);
}

export function percentOf(shares, { weight }) {
  return Math.round((STEPS * weight) / totalOf(shares)) / 100;
}

// Give the share at `index` a percentage. There must be at least two shares.
export function setPercent(shares, index, percent) {
  const factor = STEPS / greatestDivisor(totalOf(shares), STEPS);
  if (totalOf(shares) * factor <= TOTAL_MAX) {
    for (const share of shares) share.weight *= factor;
  }
  const total = totalOf(shares);
  let wanted = Math.round((total * percent) / 100) - shares[index].weight;
  for (const other of [...shares.slice(index + 1), ...shares.slice(0, index).reverse()]) {
    const taken = Math.min(wanted, other.weight); // negative if the share shrinks
    other.weight -= taken;
    shares[index].weight += taken;
    wanted -= taken;
  }
  if (total % 100 !== 0) return;
  // Where possible, the weights are percentages again.
  const divisor = shares.map(({ weight }) => weight).reduce(greatestDivisor, total / 100);
  for (const share of shares) share.weight /= divisor;
}

function greatestDivisor(first, second) {
  return second === 0 ? first : greatestDivisor(second, first % second);
}
