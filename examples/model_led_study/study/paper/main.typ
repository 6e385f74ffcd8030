#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: "A moving average of the weights falls short of tuned cosine decay in a small regression", date: none)
#set page(paper: "a4", margin: (x: 2.6cm, top: 2.4cm, bottom: 2.6cm), footer: context {
  set text(8pt)
  [#"Written by a language model's agents. Numbers in blue are recomputed from the study's records." #h(1fr)]
  span("page", "", counter(page).display("1"))
})
#set text(font: "Libertinus Serif", size: 10pt, lang: "en", hyphenate: false)
#set par(justify: true, leading: 0.6em, spacing: 0.95em)
#show heading.where(level: 1): set text(12pt)
#show heading: set block(above: 1.4em, below: 0.8em)
#show raw.where(block: true): set par(justify: false, leading: 0.5em)
#show raw.where(block: true): block.with(fill: luma(246), inset: 6pt, width: 100%)
#show table: set text(8.5pt)
#show table: set par(justify: false, leading: 0.45em)
#show link: underline
#show bibliography: set text(9pt)
#let fact(id, value) = text(rgb("#14508c"), span("fact", id, value))
#let keep(body) = block(breakable: false, width: 100%, body)
#let apart(..edges, body) = block(width: 100%, ..edges, body)
#let caption(body) = pad(x: 1cm, align(center, box(align(left, text(9pt, body)))))


#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[#"A moving average of the weights falls short of tuned cosine decay in a small regression"]]

#pad(x: 1.2cm, y: 0.6em)[*Abstract.* #[#"We ask whether an exponential moving average of the weights, at a constant learning rate, reaches the test loss of cosine decay. In a small teacher-student regression, with a learning rate chosen for each method, an average with decay 0.99 does not: "#"average"#" has a higher (worse) "#"loss"#" than "#"cosine"#": mean log ratio "#fact("p3.verdict.average_vs_cosine.mean", "+0.496")#" ("#fact("p3.verdict.average_vs_cosine.level", "95.0%")#" CI "#fact("p3.verdict.average_vs_cosine.low", "+0.309")#" to "#fact("p3.verdict.average_vs_cosine.high", "+0.683")#"; "#fact("p3.verdict.average_vs_cosine.n", "8")#" paired seeds"#"; adjusted p "#fact("p3.verdict.average_vs_cosine.p_adjusted", "<0.001")#")"#". The mean losses differ by "#fact("p3.relative.average.cosine", "+58.1%")#". The decay of the average was not tuned."]]

#heading(level: 1)[#"Introduction"]

#"At a constant learning rate, gradient noise keeps the weights moving around a minimum. One remedy is to decay the rate, for example along a cosine "#span("cite", "loshchilov2017sgdr", cite(label("loshchilov2017sgdr")))#". Another is to average the iterates "#span("cite", "polyak1992averaging", cite(label("polyak1992averaging")))#", often by an exponential moving average "#span("cite", "morales2024ema", cite(label("morales2024ema")))#". Averaging needs no training length fixed in advance, so it would be convenient if it did as well."

#heading(level: 1)[#"Method"]

#"Adam trains a ReLU network with one hidden layer of 32 units to imitate a random teacher with 8 units and 16 Gaussian inputs. Each of the 2000 steps has 32 new examples, whose labels have noise of standard deviation 0.3. The loss is the mean squared error on 4096 noiseless test examples. The seed selects the teacher, the initial weights and the data. Fresh seeds therefore bring fresh test examples; “the same data” in the generated appendix means only the same generator."

#"A pilot on two seeds ran three learning rates for each method ("#"Table 1"#"). It selected the edge of the grid for cosine decay, so we added a second pilot with the rate 0.1, and with one longer average. Neither changed the selection. We then preregistered paired t-tests of log loss on eight fresh seeds, with Holm’s correction "#span("cite", "holm1979", cite(label("holm1979")))#", for three arms:"

#list(tight: false, [#keep[#""#strong[#"cosine"]#": the rate decays from 0.03 to zero."]],

[#keep[#""#strong[#"average"]#": the rate is 0.01, and we test a moving average of the weights with decay 0.99."]],

[#keep[#""#strong[#"last"]#": the same training as average, but we test the last weights."]],)

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"Mean test loss in the pilots."]]

#apart(below: 1.8em)[#keep[#align(center, table(columns: 4, align: (left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"Rate"]], [#strong[#"Cosine decay"]], [#strong[#"Average, decay 0.99"]], [#strong[#"Average, decay 0.997"]], ), table.hline(stroke: 0.5pt), 
[#"0.003"], [#fact("p1.mean.cosine-0.003", "0.0113")], [#fact("p1.mean.average-0.003", "0.006086")], [#"not run"], 
[#"0.01"], [#fact("p1.mean.cosine-0.01", "0.002441")], [#fact("p1.mean.average-0.01", "0.001698")], [#"not run"], 
[#"0.03"], [#fact("p1.mean.cosine-0.03", "0.0008973")], [#fact("p1.mean.average-0.03", "0.003031")], [#fact("p2.mean.long-average-0.03", "0.002742")], 
[#"0.1"], [#fact("p2.mean.cosine-0.1", "0.001531")], [#"not run"], [#"not run"], 
table.hline(stroke: 0.5pt), ))]]

#heading(level: 1)[#"Results"]

#keep[#"The mean loss is "#fact("p3.mean.cosine", "0.001288")#" for cosine, "#fact("p3.mean.average", "0.002036")#" for average and "#fact("p3.mean.last", "0.0122")#" for last ("#"Figure 1"#"). No run failed."]

#keep[#"Averaging helps: "#"average"#" has a lower (better) "#"loss"#" than "#"last"#": mean log ratio "#fact("p3.verdict.average_vs_last.mean", "−1.68")#" ("#fact("p3.verdict.average_vs_last.level", "97.5%")#" CI "#fact("p3.verdict.average_vs_last.low", "−2.20")#" to "#fact("p3.verdict.average_vs_last.high", "−1.16")#"; "#fact("p3.verdict.average_vs_last.n", "8")#" paired seeds"#"; adjusted p "#fact("p3.verdict.average_vs_last.p_adjusted", "<0.001")#")"#"."]

#keep[#"It does not reach the schedule: "#"average"#" has a higher (worse) "#"loss"#" than "#"cosine"#": mean log ratio "#fact("p3.verdict.average_vs_cosine.mean", "+0.496")#" ("#fact("p3.verdict.average_vs_cosine.level", "95.0%")#" CI "#fact("p3.verdict.average_vs_cosine.low", "+0.309")#" to "#fact("p3.verdict.average_vs_cosine.high", "+0.683")#"; "#fact("p3.verdict.average_vs_cosine.n", "8")#" paired seeds"#"; adjusted p "#fact("p3.verdict.average_vs_cosine.p_adjusted", "<0.001")#")"#". The question set a margin of a factor of 1.1, or "/*<*/$op("log", limits: #false)upright("1.1")$/*>*/#" on this scale. The whole interval lies above it. The registered test is against zero, so this comparison with the margin is outside the plan."]

#apart(spacing: 1.8em, breakable: false)[#image("../figures/arms-p3.svg", width: 100%)#caption[#strong[#"Figure 1. "]#"Test loss on the eight fresh seeds. Each dot is a run, and each bar is an arm's mean."]]

#heading(level: 1)[#"Limitations"]

#"The result compares two recipes, which differ in peak rate as well as in method. At the shared rates 0.003 and 0.01, the pilot has the two methods in the opposite order ("#"Table 1"#"). That observation rests on two seeds and is untested, but it suggests that the answer depends on tuning the rate."

#"The rates were chosen on two seeds, from a grid with factors of about three. Only one other decay of the average was tried, and not at the selected rate, so another average might close the gap. This is one small synthetic task, with one training length and noise level."

#bibliography("refs.bib", title: "References", style: "ieee")

#heading(level: 1)[#"Appendix: everything that was tried"]

#"This appendix is generated from the study’s records. Pilots and tries are exploratory: their results are untested, and subject to selection bias."

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 2. "]#"The arms of all plans, with the mean and standard deviation of loss over the runs that completed."]]

#apart(below: 1.8em)[#align(center, table(columns: 5, align: (left, left, left, right, right,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arm"]], [#strong[#"runs"]], [#strong[#"mean"]], [#strong[#"s.d."]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot"], [#"average-0.003 "#emph[#"(ema=0.99, lr=0.003)"]], [#fact("p1.runs.average-0.003.done", "2")#" completed"], [#fact("p1.mean.average-0.003", "0.006086")], [#fact("p1.sd.average-0.003", "0.002")], 
[#"1, pilot"], [#"average-0.01 "#emph[#"(ema=0.99, lr=0.01)"]], [#fact("p1.runs.average-0.01.done", "2")#" completed"], [#fact("p1.mean.average-0.01", "0.001698")], [#fact("p1.sd.average-0.01", "9.8e−05")], 
[#"1, pilot"], [#"average-0.03 "#emph[#"(ema=0.99, lr=0.03)"]], [#fact("p1.runs.average-0.03.done", "2")#" completed"], [#fact("p1.mean.average-0.03", "0.003031")], [#fact("p1.sd.average-0.03", "0.00062")], 
[#"1, pilot"], [#"cosine-0.003 "#emph[#"(lr=0.003, schedule=cosine)"]], [#fact("p1.runs.cosine-0.003.done", "2")#" completed"], [#fact("p1.mean.cosine-0.003", "0.0113")], [#fact("p1.sd.cosine-0.003", "0.0048")], 
[#"1, pilot"], [#"cosine-0.01 "#emph[#"(lr=0.01, schedule=cosine)"]], [#fact("p1.runs.cosine-0.01.done", "2")#" completed"], [#fact("p1.mean.cosine-0.01", "0.002441")], [#fact("p1.sd.cosine-0.01", "0.00032")], 
[#"1, pilot"], [#"cosine-0.03 "#emph[#"(lr=0.03, schedule=cosine)"]], [#fact("p1.runs.cosine-0.03.done", "2")#" completed"], [#fact("p1.mean.cosine-0.03", "0.0008973")], [#fact("p1.sd.cosine-0.03", "0.00019")], 
[#"2, pilot"], [#"cosine-0.1 "#emph[#"(lr=0.1, schedule=cosine)"]], [#fact("p2.runs.cosine-0.1.done", "2")#" completed"], [#fact("p2.mean.cosine-0.1", "0.001531")], [#fact("p2.sd.cosine-0.1", "0.0003")], 
[#"2, pilot"], [#"long-average-0.03 "#emph[#"(ema=0.997, lr=0.03)"]], [#fact("p2.runs.long-average-0.03.done", "2")#" completed"], [#fact("p2.mean.long-average-0.03", "0.002742")], [#fact("p2.sd.long-average-0.03", "0.0001")], 
[#"3, confirmatory"], [#"average "#emph[#"(ema=0.99, lr=0.01)"]], [#fact("p3.runs.average.done", "8")#" completed"], [#fact("p3.mean.average", "0.002036")], [#fact("p3.sd.average", "0.00034")], 
[#"3, confirmatory"], [#"cosine "#emph[#"(lr=0.03, schedule=cosine)"]], [#fact("p3.runs.cosine.done", "8")#" completed"], [#fact("p3.mean.cosine", "0.001288")], [#fact("p3.sd.cosine", "0.00047")], 
[#"3, confirmatory"], [#"last "#emph[#"(lr=0.01)"]], [#fact("p3.runs.last.done", "8")#" completed"], [#fact("p3.mean.last", "0.0122")], [#fact("p3.sd.last", "0.0079")], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"Tests"])

#list(tight: false, [#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds, with the same data"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"average"#" has a higher (worse) "#"loss"#" than "#"cosine"#": mean log ratio "#fact("p3.verdict.average_vs_cosine.mean", "+0.496")#" ("#fact("p3.verdict.average_vs_cosine.level", "95.0%")#" CI "#fact("p3.verdict.average_vs_cosine.low", "+0.309")#" to "#fact("p3.verdict.average_vs_cosine.high", "+0.683")#"; "#fact("p3.verdict.average_vs_cosine.n", "8")#" paired seeds"#"; adjusted p "#fact("p3.verdict.average_vs_cosine.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds, with the same data"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"average"#" has a lower (better) "#"loss"#" than "#"last"#": mean log ratio "#fact("p3.verdict.average_vs_last.mean", "−1.68")#" ("#fact("p3.verdict.average_vs_last.level", "97.5%")#" CI "#fact("p3.verdict.average_vs_last.low", "−2.20")#" to "#fact("p3.verdict.average_vs_last.high", "−1.16")#"; "#fact("p3.verdict.average_vs_last.n", "8")#" paired seeds"#"; adjusted p "#fact("p3.verdict.average_vs_last.p_adjusted", "<0.001")#")"#"."]],)

#heading(level: 2, text(10pt)[#"History"])

#list(tight: false, [#keep[#"In all, "#fact("p3.made", "40")#" runs of this study have ended."]],

[#keep[#"No holdout was used: the tests cannot detect overfitting to the evaluation data."]],)

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
