#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: "A Little Weight Decay Is Enough for Grokking Modular Addition, and Too Much Erases the Network", date: none)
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
#show raw.where(block: true): set text(7pt)
#show table: set text(8.5pt)
#show table: set par(justify: false, leading: 0.45em)
#show link: underline
#show bibliography: set text(9pt)
#let fact(id, value) = text(rgb("#14508c"), span("fact", id, value))
#let keep(body) = block(breakable: false, width: 100%, body)
#let apart(..edges, body) = block(width: 100%, ..edges, body)
#let caption(body) = pad(x: 1cm, align(center, box(align(left, text(9pt, body)))))


#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[#"A Little Weight Decay Is Enough for Grokking Modular Addition, and Too Much Erases the Network"]]

#pad(x: 1.2cm, y: 0.6em)[*Abstract.* #[#"How much weight decay does a network need to generalize after it has memorized its training set? We study a two-layer network trained on addition modulo 23, with the decay added to the gradient in Adam. Within 1,500 steps it generalizes at every tested decay from "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" to "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#", with mean test accuracies of "#fact("p3.mean.wd1e-3:.2f", "0.82")#" to "#fact("p3.mean.wd1e-7:.2f", "0.94")#" in the main sweep, against "#fact("p3.mean.wd0:.2f", "0.09")#" without decay. Inside this window, more decay brings generalization earlier. The lower edge depends on the training budget: a decay of "/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#" fails at 1,500 steps but reaches "#fact("p4.mean.long1e-10:.2f", "0.85")#" after 30,000, whereas zero decay stays at "#fact("p4.mean.long0:.2f", "0.10")#". There can also be too much. At "/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#", the weights collapse to nearly zero, and even training accuracy is at chance."]]

#heading(level: 1)[#"Introduction"]

#"A small network trained on modular arithmetic can fit its training set long before it predicts held-out examples. This delayed generalization is known as grokking, and weight decay is the usual means of bringing it about. That leaves a practical question: how much decay is needed, and when does it become harmful?"

#"The answer should depend on how the decay enters the optimizer. In Adam, a penalty added to the gradient is rescaled by the adaptive step size, and so differs from the decoupled decay of AdamW "#span("cite", "loshchilov2019adamw", cite(label("loshchilov2019adamw")))#". In language models, weight decay acts through the dynamics of optimization rather than as a classical regularizer "#span("cite", "andriushchenko2023decay", cite(label("andriushchenko2023decay")))#". We map both limits for one small network with coupled decay, and find that they are different kinds of failure. With too little decay, generalization is late. With too much, nothing is learned."

#heading(level: 1)[#"Method"]

#""#strong[#"Task and model."]#" The task is "/*<*/$\u{61}\u{2b}\u{62}op("mod", limits: #false)upright("23")$/*>*/#". Each seed draws the initial weights and a split of the 529 pairs into 317 training and 212 test pairs; chance accuracy is "/*<*/$upright("1")\u{2f}upright("23")$/*>*/#". The input "/*<*/$\u{78}$/*>*/#" concatenates the one-hot operands, and the logits are "/*<*/$\u{28}\u{78}attach(\u{57}, b: upright("1"))attach(\u{29}, t: upright("2"))attach(\u{57}, b: upright("2"))$/*>*/#", with 64 squared hidden units and no biases. We minimize the mean cross-entropy "/*<*/$\u{4c}$/*>*/#" with full-batch Adam (learning rate "/*<*/$\u{3b7}\u{3d}upright("0.01")$/*>*/#", "/*<*/$attach(\u{3b2}, b: upright("1"))\u{3d}upright("0.9")$/*>*/#", "/*<*/$attach(\u{3b2}, b: upright("2"))\u{3d}upright("0.98")$/*>*/#", "/*<*/$\u{3f5}\u{3d}attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#"). Weight decay "/*<*/$\u{3bb}$/*>*/#" is a coupled "/*<*/$attach(\u{4c}, b: upright("2"))$/*>*/#" penalty: Adam receives the gradient "/*<*/$\u{2207}\u{4c}\u{2b}\u{3bb}\u{77}$/*>*/#". The program, that of "#raw("grok.toml")#", is unchanged."

#""#strong[#"Design."]#" We used 50 runs, none of which failed. Two pilots with two seeds each located the range: the first tried "/*<*/$\u{3bb}\u{2208}\u{7b}upright("0.03")\u{2c}upright("0.3")\u{2c}upright("3")\u{2c}upright("10")\u{7d}$/*>*/#" (8 runs), the second "/*<*/$\u{7b}attach(upright("10"), t: \u{2212}upright("5"))\u{2c}upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("4"))\u{2c}upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("3"))\u{7d}$/*>*/#" (6 runs). The main sweep trained ten values of "/*<*/$\u{3bb}$/*>*/#" for the default 1,500 steps on three fresh seeds (30 runs). After seeing it, we registered a follow-up that trained "/*<*/$\u{3bb}\u{3d}upright("0")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#" for 30,000 steps on three further seeds (6 runs)."

#""#strong[#"Analysis."]#" The registered outcome is final test accuracy. The sweep has four preregistered paired "/*<*/$\u{74}$/*>*/#"-tests with Holm’s correction "#span("cite", "holm1979", cite(label("holm1979")))#" at a family level of "/*<*/$\u{3b1}\u{3d}upright("0.04")$/*>*/#", which is why their confidence levels differ; the follow-up has one test at "/*<*/$\u{3b1}\u{3d}upright("0.05")$/*>*/#". All else is descriptive. We say that a run "#emph[#"generalizes"]#" when it gets half of the test pairs right, and call the first logged step at which it does so its "#emph[#"onset"]#". This threshold was chosen after seeing the results. Metrics are logged every 50 steps, and the weight norm is the Euclidean norm of all weights."

#heading(level: 1)[#"Results"]

#heading(level: 2, text(10pt)[#"The window spans five orders of magnitude"])

#"Figure 1"#"a and "#"Table 1"#" show three regimes. Up to "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("9"))$/*>*/#", the network only memorizes. From "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" to "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#", every run generalizes. At "/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#" and "/*<*/$upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#", no run fits even the training set, and the pilots’ larger decays also leave test accuracy at chance."

#keep[#"Very little decay is needed. Mean test accuracy jumps from "#fact("p3.mean.wd1e-9:.2f", "0.11")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("9"))$/*>*/#" to "#fact("p3.mean.wd1e-8:.2f", "0.88")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#". Both registered comparisons with zero decay are significant: "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" raises test accuracy by "#fact("p3.verdict.wd1e-8_vs_wd0.mean:abs", "0.789")#" ("#fact("p3.verdict.wd1e-8_vs_wd0.level", "99.0%")#" CI "#fact("p3.verdict.wd1e-8_vs_wd0.low", "+0.486")#" to "#fact("p3.verdict.wd1e-8_vs_wd0.high", "+1.09")#"), and "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#" by "#fact("p3.verdict.wd1e-5_vs_wd0.mean:abs", "0.824")#" ("#fact("p3.verdict.wd1e-5_vs_wd0.level", "98.7%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd0.low", "+0.507")#" to "#fact("p3.verdict.wd1e-5_vs_wd0.high", "+1.14")#"); both have adjusted "/*<*/$\u{70}$/*>*/#" = "#fact("p3.verdict.wd1e-5_vs_wd0.p_adjusted", "0.006")#". These "/*<*/$\u{74}$/*>*/#" intervals are not clipped to the possible range of accuracies."]

#apart(spacing: 1.8em, breakable: false)[#image("../figures/script-window.svg", width: 100%)#caption[#strong[#"Figure 1. "]#"Weight decay has a wide useful window. (a) Accuracy after 1,500 steps. Dots are single runs, lines join the means of the main sweep, and open circles are test accuracies of pilot runs. Shading spans the decays of the main sweep at which all seeds generalize. (b) Onset of each run that generalizes; seeds often overlap."]]

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"Final results of the main sweep and the follow-up (last two rows). Entries are means of three seeds, ± one standard deviation. Onset is the first logged step with half of the test pairs right."]]

#apart(below: 1.8em)[#align(center, table(columns: 6, align: (left, left, left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"Decay "/*<*/$\u{3bb}$/*>*/]], [#strong[#"Steps"]], [#strong[#"Train accuracy"]], [#strong[#"Test accuracy"]], [#strong[#"Onset"]], [#strong[#"Weight norm"]], ), table.hline(stroke: 0.5pt), 
[/*<*/$upright("0")$/*>*/], [#"1,500"], [#fact("p3.mean.wd0.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd0:.2f", "0.09")#" ± "#fact("p3.sd.wd0:.2f", "0.03")], [#"not reached"], [#fact("p3.mean.wd0.weight_norm:.2f", "50.33")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-10.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-10:.2f", "0.09")#" ± "#fact("p3.sd.wd1e-10:.2f", "0.03")], [#"not reached"], [#fact("p3.mean.wd1e-10.weight_norm:.2f", "49.50")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("9"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-9.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-9:.2f", "0.11")#" ± "#fact("p3.sd.wd1e-9:.2f", "0.03")], [#"not reached"], [#fact("p3.mean.wd1e-9.weight_norm:.2f", "45.89")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-8.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-8:.2f", "0.88")#" ± "#fact("p3.sd.wd1e-8:.2f", "0.06")], [#fact("script.t.on_wd1em8:.0f", "1350")], [#fact("p3.mean.wd1e-8.weight_norm:.2f", "38.27")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("7"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-7.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-7:.2f", "0.94")#" ± "#fact("p3.sd.wd1e-7:.2f", "0.03")], [#fact("script.t.on_wd1em7:.0f", "1050")], [#fact("p3.mean.wd1e-7.weight_norm:.2f", "33.20")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-5.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-5:.2f", "0.91")#" ± "#fact("p3.sd.wd1e-5:.2f", "0.07")], [#fact("script.t.on_wd1em5:.0f", "600")], [#fact("p3.mean.wd1e-5.weight_norm:.2f", "28.62")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("4"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-4.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-4:.2f", "0.88")#" ± "#fact("p3.sd.wd1e-4:.2f", "0.06")], [#fact("script.t.on_wd1em4:.0f", "383")], [#fact("p3.mean.wd1e-4.weight_norm:.2f", "26.15")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-3.train_accuracy:.2f", "1.00")], [#fact("p3.mean.wd1e-3:.2f", "0.82")#" ± "#fact("p3.sd.wd1e-3:.2f", "0.10")], [#fact("script.t.on_wd1em3:.0f", "200")], [#fact("p3.mean.wd1e-3.weight_norm:.2f", "23.27")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd1e-2.train_accuracy:.2f", "0.05")], [#fact("p3.mean.wd1e-2:.2f", "0.04")#" ± "#fact("p3.sd.wd1e-2:.2f", "0.01")], [#"not reached"], [#fact("p3.mean.wd1e-2.weight_norm:.2f", "0.02")], 
[/*<*/$upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("2"))$/*>*/], [#"1,500"], [#fact("p3.mean.wd3e-2.train_accuracy:.2f", "0.05")], [#fact("p3.mean.wd3e-2:.2f", "0.04")#" ± "#fact("p3.sd.wd3e-2:.2f", "0.02")], [#"not reached"], [#fact("p3.mean.wd3e-2.weight_norm:.2f", "0.02")], 
[/*<*/$upright("0")$/*>*/], [#"30,000"], [#fact("p4.mean.long0.train_accuracy:.2f", "1.00")], [#fact("p4.mean.long0:.2f", "0.10")#" ± "#fact("p4.sd.long0:.2f", "0.04")], [#"not reached"], [#fact("p4.mean.long0.weight_norm:.2f", "53.02")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/], [#"30,000"], [#fact("p4.mean.long1e-10.train_accuracy:.2f", "1.00")], [#fact("p4.mean.long1e-10:.2f", "0.85")#" ± "#fact("p4.sd.long1e-10:.2f", "0.17")], [#fact("script.t.on_long1em10:.0f", "15083")], [#fact("p4.mean.long1e-10.weight_norm:.2f", "41.22")], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"More decay brings generalization earlier"])

#keep[#"Every run of the sweep with "/*<*/$\u{3bb}\u{2264}attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#" has perfect training accuracy at step "#fact("script.t.mem_wd1em3", "50")#", the first that is logged. What decay changes is the wait that follows. The mean onset falls from step "#fact("script.t.on_wd1em8:.0f", "1350")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" to step "#fact("script.t.on_wd1em3:.0f", "200")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#" ("#"Figure 1"#"b). Between "/*<*/$attach(upright("10"), t: \u{2212}upright("7"))$/*>*/#" and "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#", a least-squares fit on "/*<*/$attach(op("log", limits: #false), b: upright("10"))\u{3bb}$/*>*/#" gives "#fact("script.t.slope:.0f", "214")#" steps saved per tenfold increase. Test accuracy rises while the weight norm is falling ("#"Figure 2"#")."]

#keep[#"Speed may cost some accuracy: the final mean declines from "#fact("p3.mean.wd1e-7:.2f", "0.94")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("7"))$/*>*/#" to "#fact("p3.mean.wd1e-3:.2f", "0.82")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#". We registered no test within the window, so we do not claim an optimum."]

#apart(spacing: 1.8em, breakable: false)[#image("../figures/script-dynamics.svg", width: 100%)#caption[#strong[#"Figure 2. "]#"Test accuracy rises as the weight norm falls. Each line is one seed of the main sweep; seven of the ten decays are shown. At "/*<*/$attach(upright("10"), t: \u{2212}upright("9"))$/*>*/#" the norm has only begun to fall when training ends. At "/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#" it collapses at once."]]

#heading(level: 2, text(10pt)[#"Too much decay erases the weights"])

#keep[#"At "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#", the final weight norm is "#fact("p3.mean.wd1e-2.weight_norm:.2f", "0.02")#", against "#fact("p3.mean.wd1e-3.weight_norm:.1f", "23.3")#" at "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#". Training accuracy never exceeds "#fact("script.t.maxtrain_high:.2f", "0.07")#" at any logged step of the sweep’s two largest decays. Test accuracy at "/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#" exceeds that at "/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#" by "#fact("p3.verdict.wd1e-5_vs_wd1e-2.mean:abs", "0.869")#" ("#fact("p3.verdict.wd1e-5_vs_wd1e-2.level", "96.0%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd1e-2.low", "+0.665")#" to "#fact("p3.verdict.wd1e-5_vs_wd1e-2.high", "+1.07")#"), and that at "/*<*/$upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#" by "#fact("p3.verdict.wd1e-5_vs_wd3e-2.mean:abs", "0.869")#" ("#fact("p3.verdict.wd1e-5_vs_wd3e-2.level", "98.0%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd3e-2.low", "+0.585")#" to "#fact("p3.verdict.wd1e-5_vs_wd3e-2.high", "+1.15")#"); both have adjusted "/*<*/$\u{70}$/*>*/#" = "#fact("p3.verdict.wd1e-5_vs_wd1e-2.p_adjusted", "0.006")#". The two pilot runs at "/*<*/$upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#" did not collapse and ended at "#fact("p2.value.wd3e-3.0:.2f", "0.84")#" and "#fact("p2.value.wd3e-3.1:.2f", "0.51")#", which suggests that the edge lies between "/*<*/$upright("3")\u{d7}attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#" and "/*<*/$attach(upright("10"), t: \u{2212}upright("2"))$/*>*/#"."]

#heading(level: 2, text(10pt)[#"The lower edge moves with the training budget"])

#keep[#"At 1,500 steps, "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#" looks like no decay at all. Over 30,000 steps the two separate ("#"Figure 3"#"). With "/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#", all three seeds generalize, with onsets between steps "#fact("script.t.onmin_long1em10", "10850")#" and "#fact("script.t.onmax_long1em10", "23400")#". Without decay, the norm keeps growing and test accuracy ends at "#fact("p4.mean.long0:.2f", "0.10")#". The registered difference is "#fact("p4.verdict.long1e-10_vs_long0.mean", "+0.756")#" ("#fact("p4.verdict.long1e-10_vs_long0.level", "95.0%")#" CI "#fact("p4.verdict.long1e-10_vs_long0.low", "+0.431")#" to "#fact("p4.verdict.long1e-10_vs_long0.high", "+1.08")#", "/*<*/$\u{70}$/*>*/#" = "#fact("p4.verdict.long1e-10_vs_long0.p", "0.010")#")."]

#apart(spacing: 1.8em, breakable: false)[#image("../figures/script-long.svg", width: 100%)#caption[#strong[#"Figure 3. "]#"With twenty times the default budget, a decay of "/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#" generalizes and zero decay does not. Each line is one seed."]]

#heading(level: 1)[#"Discussion"]

#"The update rule suggests explanations, which we did not test."

#""#strong[#"Why so little is enough."]#" After memorization the loss gradient shrinks until "/*<*/$\u{3bb}\u{77}$/*>*/#" is comparable to it, and Adam rescales even such a tiny gradient into a sizeable step. Adam’s denominator can shrink by at most a factor of "/*<*/$sqrt(attach(\u{3b2}, b: upright("2")))$/*>*/#" per step, or tenfold in "/*<*/$upright("2")op("ln", limits: #false)upright("10")\u{2f}op("ln", limits: #false)\u{28}upright("1")\u{2f}attach(\u{3b2}, b: upright("2"))\u{29}\u{2248}upright("228")$/*>*/#" steps, which is close to the fitted delay per decade of "/*<*/$\u{3bb}$/*>*/#". The rescaling ends when gradients fall below "/*<*/$\u{3f5}\u{3d}attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#". Decay then shrinks the weights at a relative rate of at most about "/*<*/$\u{3b7}\u{3bb}\u{2f}\u{3f5}$/*>*/#" per step, which would explain the much later onset at "/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#"."

#""#strong[#"Why too much is fatal."]#" The logits are cubic in the weights and the penalty is quadratic, so the origin is a local minimum for every "/*<*/$\u{3bb}\u{3e}upright("0")$/*>*/#". A strong penalty can pull the network there before it fits the data."

#""#strong[#"In practice,"]#" "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#" is a reasonable choice for this configuration: it lies three decades from both the smallest decay that sufficed in 1,500 steps and the smallest that collapsed."

#heading(level: 1)[#"Limitations"]

#"We studied one modulus, width, training fraction, learning rate and initialization scale. The numbers are specific to coupled decay in Adam and should not be carried over to AdamW; the lower edge probably also depends on "/*<*/$\u{3f5}$/*>*/#" and "/*<*/$attach(\u{3b2}, b: upright("2"))$/*>*/#". With three seeds, intervals are wide and normality cannot be checked. The grid locates each edge only to within a decade and omits "/*<*/$attach(upright("10"), t: \u{2212}upright("6"))$/*>*/#". Generalization is incomplete, as no condition has perfect mean test accuracy, and the runs at "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" and the long runs at "/*<*/$attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#" were still improving when they ended. There is no separate validation set: the pilots’ test accuracies guided the grid, although later runs used fresh seeds and splits. Finally, 30,000 steps cannot show that zero decay never generalizes, and we did not train the collapsed networks for longer."

#bibliography("refs.bib", title: "References", style: "ieee")

#heading(level: 1)[#"Appendix"]

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 2. "]#"All plans, from the study’s records. The supplement has each arm, try, test, amendment and script."]]

#apart(below: 1.8em)[#keep[#align(center, table(columns: 4, align: (left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arms"]], [#strong[#"runs"]], [#strong[#"tests"]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot"], [#"wd0.03, wd0.3, wd3, wd10"], [#fact("p1.runs.done", "8")#" completed"], [#"–"], 
[#"2, pilot"], [#"wd1e-5, wd3e-4, wd3e-3"], [#fact("p2.runs.done", "6")#" completed"], [#"–"], 
[#"3, confirmatory"], [#"10 arms"], [#fact("p3.runs.done", "30")#" completed"], [#"4 significant"], 
[#"4, follow-up"], [#"long1e-10, long0"], [#fact("p4.runs.done", "6")#" completed"], [#"1 significant"], 
table.hline(stroke: 0.5pt), ))]]

#"No holdout was used: if all seeds share their evaluation data, the tests cannot detect overfitting to it."

#heading(level: 2, text(10pt)[#"The program"])

#"The runs are configured by grok.toml."

#keep[#raw(block: true, lang: "txt", "python train.py --weight_decay {weight_decay} --train_fraction {train_fraction} --lr {lr} --steps {steps} --seed {seed}")]

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
