#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: "Label Smoothing with Wrong Labels: Accuracy and Calibration Disagree", date: none)
#set page(paper: "a4", margin: (x: 2.6cm, top: 2.4cm, bottom: 2.6cm), footer: context {
  set text(8pt)
  [#"Led and written by the language model openai:claude. Numbers in blue are recomputed from the study's records." #h(1fr)]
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


#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[#"Label Smoothing with Wrong Labels: Accuracy and Calibration Disagree"]]

#pad(x: 1.2cm, y: 0.6em)[*Abstract.* #[#"We trained a small network on synthetic data with 20% wrong labels. After heavy overtraining, the largest smoothing tested, 0.9, gave the best accuracy: "#fact("p3.mean.s0.9:.1f", "71.0")#"% against "#fact("p3.mean.s0:.1f", "59.5")#"% without smoothing. Its calibration error, however, was "#fact("p3.mean.s0.9.ece:.1f", "55.8")#" points, against "#fact("p3.mean.s0.1.ece:.1f", "9.0")#" at smoothing 0.1. In a descriptive comparison, early stopping alone reached "#fact("p3.mean.s0.es_accuracy:.1f", "77.4")#"%; adding smoothing to it gave no visible accuracy gain and worsened calibration."]]

#heading(level: 1)[#"Question and method"]

#"Label smoothing replaces the one-hot target "/*<*/$\u{79}$/*>*/#" over "/*<*/$\u{4b}$/*>*/#" classes by "/*<*/$\u{28}upright("1")\u{2212}\u{73}\u{29}\u{79}\u{2b}\u{73}\u{2f}\u{4b}$/*>*/#". This may limit the fitting of wrong labels, but it also changes the predicted probabilities. We ask which "/*<*/$\u{73}$/*>*/#" to choose."

#""#strong[#"Data."]#" Each seed draws 10 classes of three unit-variance Gaussian clusters in 20 dimensions, with centres from "/*<*/$\u{4e}\u{28}upright("0")\u{2c}attach(upright("0.9"), t: upright("2"))\u{49}\u{29}$/*>*/#"; inputs are then scaled to unit variance. Each of 2,000 training labels moves to a random other class with probability 0.2. We evaluate on 10,000 separate, clean examples (the validation split)."

#""#strong[#"Training."]#" A network with one hidden layer of 128 ReLUs trains for 200 epochs with Adam (learning rate 0.01, cosine decay, batch size 100, no weight decay). For early stopping (ES), we also keep the epoch with the highest accuracy on 500 further, equally noisy examples."

#""#strong[#"Analysis."]#" Six values of "/*<*/$\u{73}$/*>*/#" share five seeds; arm s0.1 has "/*<*/$\u{73}\u{3d}upright("0.1")$/*>*/#", and so on. We preregistered five paired t-tests of final accuracy with Holm’s correction "#span("cite", "holm1979", cite(label("holm1979")))#" at level 0.05. All other metrics are descriptive, including negative log-likelihood (NLL) and expected calibration error (ECE, 15 equal-width bins)."

#heading(level: 1)[#"Results"]

#""#strong[#"Accuracy."]#" Heavy smoothing helps the final model ("#"Figure 1"#"). In percentage points:"

#list(tight: false, [#keep[#"There is no detectable difference between "#"s0.1"#" and "#"s0"#" in "#"accuracy"#": mean difference "#fact("p3.verdict.s0.1_vs_s0.mean", "−0.914")#" ("#fact("p3.verdict.s0.1_vs_s0.level", "95.0%")#" CI "#fact("p3.verdict.s0.1_vs_s0.low", "−2.24")#" to "#fact("p3.verdict.s0.1_vs_s0.high", "+0.414")#"; "#fact("p3.verdict.s0.1_vs_s0.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.1_vs_s0.p_adjusted", "0.129")#")"#";"]],

[#keep[#"s0.5"#" has a higher (better) "#"accuracy"#" than "#"s0"#": mean difference "#fact("p3.verdict.s0.5_vs_s0.mean", "+5.23")#" ("#fact("p3.verdict.s0.5_vs_s0.level", "98.3%")#" CI "#fact("p3.verdict.s0.5_vs_s0.low", "+2.48")#" to "#fact("p3.verdict.s0.5_vs_s0.high", "+7.98")#"; "#fact("p3.verdict.s0.5_vs_s0.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.5_vs_s0.p_adjusted", "0.005")#")"#";"]],

[#keep[#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.mean", "+11.5")#" ("#fact("p3.verdict.s0.9_vs_s0.level", "98.8%")#" CI "#fact("p3.verdict.s0.9_vs_s0.low", "+7.66")#" to "#fact("p3.verdict.s0.9_vs_s0.high", "+15.4")#"; "#fact("p3.verdict.s0.9_vs_s0.n", "5")#" paired seeds"#"; adjusted p "#fact("p3.verdict.s0.9_vs_s0.p_adjusted", "<0.001")#")"#";"]],

[#keep[#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0.5"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.5.mean", "+6.28")#" ("#fact("p3.verdict.s0.9_vs_s0.5.level", "99.0%")#" CI "#fact("p3.verdict.s0.9_vs_s0.5.low", "+4.80")#" to "#fact("p3.verdict.s0.9_vs_s0.5.high", "+7.76")#"; "#fact("p3.verdict.s0.9_vs_s0.5.n", "5")#" paired seeds"#"; adjusted p "#fact("p3.verdict.s0.9_vs_s0.5.p_adjusted", "<0.001")#")"#";"]],

[#keep[#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0.7"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.7.mean", "+3.32")#" ("#fact("p3.verdict.s0.9_vs_s0.7.level", "97.5%")#" CI "#fact("p3.verdict.s0.9_vs_s0.7.low", "+1.70")#" to "#fact("p3.verdict.s0.9_vs_s0.7.high", "+4.94")#"; "#fact("p3.verdict.s0.9_vs_s0.7.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.9_vs_s0.7.p_adjusted", "0.005")#")"#"."]],)

#apart(spacing: 1.8em, breakable: false)[#image("../figures/sweep-p3.svg", width: 100%)#caption[#strong[#"Figure 1. "]#"Final accuracy (%) on clean labels. Dots are seeds; the line joins their means."]]

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"Means over five seeds, in percent except NLL. Conf. is the top-class probability; Mem. is the share of wrong training labels that the model reproduces."]]

#apart(below: 1.8em)[#keep[#align(center, table(columns: 8, align: (left, left, left, left, left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[/*<*/$\u{73}$/*>*/]], [#strong[#"Acc."]], [#strong[#"Conf."]], [#strong[#"ECE"]], [#strong[#"NLL"]], [#strong[#"Mem."]], [#strong[#"ES acc."]], [#strong[#"ES ECE"]], ), table.hline(stroke: 0.5pt), 
[#"0"], [#fact("p3.mean.s0:.1f", "59.5")], [#fact("p3.mean.s0.confidence:.1f", "88.3")], [#fact("p3.mean.s0.ece:.1f", "28.8")], [#fact("p3.mean.s0.nll:.2f", "2.48")], [#fact("p3.mean.s0.memorised:.1f", "100.0")], [#fact("p3.mean.s0.es_accuracy:.1f", "77.4")], [#fact("p3.mean.s0.es_ece:.1f", "16.9")], 
[#"0.1"], [#fact("p3.mean.s0.1:.1f", "58.6")], [#fact("p3.mean.s0.1.confidence:.1f", "67.6")], [#fact("p3.mean.s0.1.ece:.1f", "9.0")], [#fact("p3.mean.s0.1.nll:.2f", "1.31")], [#fact("p3.mean.s0.1.memorised:.1f", "99.6")], [#fact("p3.mean.s0.1.es_accuracy:.1f", "78.1")], [#fact("p3.mean.s0.1.es_ece:.1f", "24.9")], 
[#"0.3"], [#fact("p3.mean.s0.3:.1f", "62.2")], [#fact("p3.mean.s0.3.confidence:.1f", "49.8")], [#fact("p3.mean.s0.3.ece:.1f", "12.3")], [#fact("p3.mean.s0.3.nll:.2f", "1.22")], [#fact("p3.mean.s0.3.memorised:.1f", "93.2")], [#fact("p3.mean.s0.3.es_accuracy:.1f", "78.6")], [#fact("p3.mean.s0.3.es_ece:.1f", "36.9")], 
[#"0.5"], [#fact("p3.mean.s0.5:.1f", "64.7")], [#fact("p3.mean.s0.5.confidence:.1f", "37.1")], [#fact("p3.mean.s0.5.ece:.1f", "27.6")], [#fact("p3.mean.s0.5.nll:.2f", "1.34")], [#fact("p3.mean.s0.5.memorised:.1f", "83.3")], [#fact("p3.mean.s0.5.es_accuracy:.1f", "77.8")], [#fact("p3.mean.s0.5.es_ece:.1f", "44.9")], 
[#"0.7"], [#fact("p3.mean.s0.7:.1f", "67.7")], [#fact("p3.mean.s0.7.confidence:.1f", "25.8")], [#fact("p3.mean.s0.7.ece:.1f", "41.9")], [#fact("p3.mean.s0.7.nll:.2f", "1.56")], [#fact("p3.mean.s0.7.memorised:.1f", "72.5")], [#fact("p3.mean.s0.7.es_accuracy:.1f", "76.9")], [#fact("p3.mean.s0.7.es_ece:.1f", "53.9")], 
[#"0.9"], [#fact("p3.mean.s0.9:.1f", "71.0")], [#fact("p3.mean.s0.9.confidence:.1f", "15.2")], [#fact("p3.mean.s0.9.ece:.1f", "55.8")], [#fact("p3.mean.s0.9.nll:.2f", "1.95")], [#fact("p3.mean.s0.9.memorised:.1f", "60.2")], [#fact("p3.mean.s0.9.es_accuracy:.1f", "78.3")], [#fact("p3.mean.s0.9.es_ece:.1f", "63.9")], 
table.hline(stroke: 0.5pt), ))]]

#keep[#""#strong[#"Calibration."]#" The final model is overconfident up to "/*<*/$\u{73}\u{3d}upright("0.1")$/*>*/#" and underconfident from "/*<*/$\u{73}\u{3d}upright("0.3")$/*>*/#" ("#"Table 1"#"). ECE is lowest at "/*<*/$\u{73}\u{3d}upright("0.1")$/*>*/#" ("#fact("p3.mean.s0.1.ece:.1f", "9.0")#") and NLL at "/*<*/$\u{73}\u{3d}upright("0.3")$/*>*/#" ("#fact("p3.mean.s0.3.nll:.2f", "1.22")#")."]

#keep[#""#strong[#"Early stopping."]#" Mean accuracy lies between "#fact("p3.mean.s0.7.es_accuracy:.1f", "76.9")#"% and "#fact("p3.mean.s0.3.es_accuracy:.1f", "78.6")#"%, above every final model and without a visible trend in "/*<*/$\u{73}$/*>*/#". ECE rises with every increase of "/*<*/$\u{73}$/*>*/#"."]

#heading(level: 1)[#"Discussion and limitations"]

#keep[#"With early stopping, which uses extra noisy labels, the results suggest "/*<*/$\u{73}\u{3d}upright("0")$/*>*/#": it has the study’s lowest NLL, "#fact("p3.mean.s0.es_nll:.2f", "0.79")#", against "#fact("p3.mean.s0.3.nll:.2f", "1.22")#" for the best final model. Without it, they suggest "/*<*/$\u{73}\u{3d}upright("0.9")$/*>*/#" for accuracy, where fewer wrong labels are memorised, and 0.1 to 0.3 for probabilities."]

#keep[#"Early stopping selects a mean epoch of "#fact("p3.mean.s0.3.es_epoch", "4.2")#" to "#fact("p3.mean.s0.9.es_epoch", "8.4")#" out of 200, so all five tests concern heavily overtrained models. A cap of 32 runs allowed one synthetic task, one untuned training recipe and one noise rate, with no power analysis. Without a noise-free control, we cannot separate robustness to noise from general regularisation. Final accuracy peaks at the edge of the grid, so its optimum is not located. We did not try temperature scaling, which might repair the underconfidence."]

#bibliography("refs.bib", title: "References", style: "ieee")

#heading(level: 1)[#"Appendix: everything that was tried"]

#"This appendix is generated from the study’s records. Pilots and tries are exploratory: their results are untested, and subject to selection bias."

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 2. "]#"The arms of all plans, with the mean and standard deviation of accuracy over the runs that completed."]]

#apart(below: 1.8em)[#align(center, table(columns: 5, align: (left, left, left, right, right,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arm"]], [#strong[#"runs"]], [#strong[#"mean"]], [#strong[#"s.d."]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot, amended"], [#"s0 "#emph[#"(smoothing=0.0)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"1, pilot, amended"], [#"s0.1 "#emph[#"(smoothing=0.1)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"1, pilot, amended"], [#"s0.4 "#emph[#"(smoothing=0.4)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"1, pilot, amended"], [#"s0.7 "#emph[#"(smoothing=0.7)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"1, pilot, amended"], [#"s0.9 "#emph[#"(smoothing=0.9)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"1, pilot, amended"], [#"s0.98 "#emph[#"(smoothing=0.98)"]], [#"none: denied by the user"], [#"–"], [#"–"], 
[#"2, pilot"], [#"s0 "#emph[#"(smoothing=0.0)"]], [#fact("p2.runs.s0.done", "2")#" completed"], [#fact("p2.mean.s0", "58.8850")], [#fact("p2.sd.s0", "1.8")], 
[#"3, confirmatory"], [#"s0 "#emph[#"(smoothing=0.0)"]], [#fact("p3.runs.s0.done", "5")#" completed"], [#fact("p3.mean.s0", "59.5040")], [#fact("p3.sd.s0", "2")], 
[#"3, confirmatory"], [#"s0.1 "#emph[#"(smoothing=0.1)"]], [#fact("p3.runs.s0.1.done", "5")#" completed"], [#fact("p3.mean.s0.1", "58.5900")], [#fact("p3.sd.s0.1", "2.1")], 
[#"3, confirmatory"], [#"s0.3 "#emph[#"(smoothing=0.3)"]], [#fact("p3.runs.s0.3.done", "5")#" completed"], [#fact("p3.mean.s0.3", "62.1860")], [#fact("p3.sd.s0.3", "2.2")], 
[#"3, confirmatory"], [#"s0.5 "#emph[#"(smoothing=0.5)"]], [#fact("p3.runs.s0.5.done", "5")#" completed"], [#fact("p3.mean.s0.5", "64.7360")], [#fact("p3.sd.s0.5", "2.2")], 
[#"3, confirmatory"], [#"s0.7 "#emph[#"(smoothing=0.7)"]], [#fact("p3.runs.s0.7.done", "5")#" completed"], [#fact("p3.mean.s0.7", "67.6980")], [#fact("p3.sd.s0.7", "2.5")], 
[#"3, confirmatory"], [#"s0.9 "#emph[#"(smoothing=0.9)"]], [#fact("p3.runs.s0.9.done", "5")#" completed"], [#fact("p3.mean.s0.9", "71.0180")], [#fact("p3.sd.s0.9", "2.2")], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"Tests"])

#list(tight: false, [#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"There is no detectable difference between "#"s0.1"#" and "#"s0"#" in "#"accuracy"#": mean difference "#fact("p3.verdict.s0.1_vs_s0.mean", "−0.914")#" ("#fact("p3.verdict.s0.1_vs_s0.level", "95.0%")#" CI "#fact("p3.verdict.s0.1_vs_s0.low", "−2.24")#" to "#fact("p3.verdict.s0.1_vs_s0.high", "+0.414")#"; "#fact("p3.verdict.s0.1_vs_s0.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.1_vs_s0.p_adjusted", "0.129")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"s0.5"#" has a higher (better) "#"accuracy"#" than "#"s0"#": mean difference "#fact("p3.verdict.s0.5_vs_s0.mean", "+5.23")#" ("#fact("p3.verdict.s0.5_vs_s0.level", "98.3%")#" CI "#fact("p3.verdict.s0.5_vs_s0.low", "+2.48")#" to "#fact("p3.verdict.s0.5_vs_s0.high", "+7.98")#"; "#fact("p3.verdict.s0.5_vs_s0.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.5_vs_s0.p_adjusted", "0.005")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.mean", "+11.5")#" ("#fact("p3.verdict.s0.9_vs_s0.level", "98.8%")#" CI "#fact("p3.verdict.s0.9_vs_s0.low", "+7.66")#" to "#fact("p3.verdict.s0.9_vs_s0.high", "+15.4")#"; "#fact("p3.verdict.s0.9_vs_s0.n", "5")#" paired seeds"#"; adjusted p "#fact("p3.verdict.s0.9_vs_s0.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0.5"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.5.mean", "+6.28")#" ("#fact("p3.verdict.s0.9_vs_s0.5.level", "99.0%")#" CI "#fact("p3.verdict.s0.9_vs_s0.5.low", "+4.80")#" to "#fact("p3.verdict.s0.9_vs_s0.5.high", "+7.76")#"; "#fact("p3.verdict.s0.9_vs_s0.5.n", "5")#" paired seeds"#"; adjusted p "#fact("p3.verdict.s0.9_vs_s0.5.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.05")#"). "#"s0.9"#" has a higher (better) "#"accuracy"#" than "#"s0.7"#": mean difference "#fact("p3.verdict.s0.9_vs_s0.7.mean", "+3.32")#" ("#fact("p3.verdict.s0.9_vs_s0.7.level", "97.5%")#" CI "#fact("p3.verdict.s0.9_vs_s0.7.low", "+1.70")#" to "#fact("p3.verdict.s0.9_vs_s0.7.high", "+4.94")#"; "#fact("p3.verdict.s0.9_vs_s0.7.n", "5")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.s0.9_vs_s0.7.p_adjusted", "0.005")#")"#"."]],)

#heading(level: 2, text(10pt)[#"History"])

#list(tight: false, [#keep[#"In all, "#fact("p3.made", "32")#" runs of this study have ended."]],

[#keep[#"No holdout was used: if all seeds share their evaluation data, the tests cannot detect overfitting to it."]],

[#keep[#"The arm "#"s0.4"#" ("#"smoothing=0.4"#") was planned and then dropped. Of its runs "#fact("p1.left_out.s0.4", "0")#" had ended; they are in no table."]],

[#keep[#"The arm "#"s0.98"#" ("#"smoothing=0.98"#") was planned and then dropped. Of its runs "#fact("p1.left_out.s0.98", "0")#" had ended; they are in no table."]],

[#keep[#"A plan was amended when "#fact("p2.before.runs", "0")#" runs had ended. The reason: "#"The user denied the pilot as too large and capped the study at 32 runs."#" What was changed: "#"without s0.1; without s0.4; without s0.7; without s0.9; without s0.98; seeds 0 1, not 0 1 2; looks 2, not 3"#"."]],)

#heading(level: 2, text(10pt)[#"The task and its scorer"])

#"The study's agent “experiment” (openai:claude) wrote the program, its task and its scorer, so the measurement is not independent of the authors. The task and the scorer were frozen before any two arms were compared."

#keep[#raw(block: true, lang: "python", "# task.py\n\n\"\"\"Per-seed Gaussian mixture: 10 classes, 3 clusters each, 20 dimensions.\"\"\"\nimport numpy as np\nK,C,D=10,3,20\nSPLITS={\"train\":(1,2000),\"stop\":(2,500),\"valid\":(3,10000),\"test\":(4,10000)}\ndef data(split,seed,noise=0.):\n    mu=0.9*np.random.default_rng([seed,0]).normal(size=(K*C,D))\n    i,n=SPLITS[split]; r=np.random.default_rng([seed,i])\n    c=r.integers(K*C,size=n); y=c%K\n    x=((mu[c]+r.normal(size=(n,D)))/1.81**.5).astype(\"f4\")\n    return x,np.where(r.random(n)<noise,(y+r.integers(1,K,size=n))%K,y)\ndef logits(p,x): return np.maximum(x@p[0]+p[1],0)@p[2]+p[3]\ndef logp(z):\n    z=z-z.max(1,keepdims=True); return z-np.log(np.exp(z).sum(1,keepdims=True))")]

#raw(block: true, lang: "python", "# score.py\n\nimport os\nos.environ[\"OPENBLAS_NUM_THREADS\"]=\"1\"\nimport sys, numpy as np\nfrom task import *\nseed=int(sys.argv[2]); x,y=data(sys.argv[1],seed); f=np.load(\"model.npz\")\nw=[f[f\"arr_{i}\"] for i in range(8)]\nfor n,p in ((\"\",w[:4]),(\"es_\",w[4:])):\n    l=logp(logits(p,x)); ok=l.argmax(1)==y; c=np.exp(l.max(1))\n    print(f\"{n}accuracy: {100*ok.mean()}\")\n    print(f\"{n}nll: {-l[np.arange(len(y)),y].mean()}\")\n    print(f\"{n}ece: {100*abs(np.bincount(np.minimum((c*15).astype(int),14),c-ok)).sum()/len(y)}\")\n    print(f\"{n}confidence: {100*c.mean()}\")\nx,y=data(\"train\",seed); bad=f[\"y\"]!=y\nprint(\"memorised:\",100*(logits(w[:4],x).argmax(1)==f[\"y\"])[bad].sum()/max(1,bad.sum()))\nprint(\"es_epoch:\",int(f[\"epoch\"]))")

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
