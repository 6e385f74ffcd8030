#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: "With AdamW, the Weight-Decay Window for Grokking Moves Up and Narrows", date: none)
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


#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[#"With AdamW, the Weight-Decay Window for Grokking Moves Up and Narrows"]]

#pad(x: 1.2cm, y: 0.6em)[*Abstract.* #"A two-layer network memorizes addition modulo 23, and generalizes within 1,500 steps only inside a window of weight decay. We earlier located this window at "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#" to "/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/#", with an optimizer that added the decay to the gradient. Here we repeat the sweep with AdamW on the same three seeds. A window still exists, but it does not overlap the old one: the network gets at least half of the test pairs right at the tested decays from "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" to "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#". The previously recommended "/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#" now gives a test accuracy of "#fact("p2.mean.wd1e-5:.2f", "0.09")#", as does no decay, whereas "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" gives "#fact("p2.mean.wd1:.2f", "1.00")#" in every seed. Too much decay still prevents learning, with training accuracy at "#fact("p2.mean.wd10.train_accuracy:.2f", "0.20")#" for "/*<*/$\u{3bb}\u{3d}upright("10")$/*>*/#". Generalization no longer has to coincide with a falling weight norm: at "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#", the norm grows while test accuracy rises."]

#heading(level: 1)[#"Introduction"]

#"A network trained on a small algorithmic dataset can fit its training set long before it predicts held-out examples. Power et al. "#span("cite", "power2022grokking", cite(label("power2022grokking")))#" named this delayed generalization "#emph[#"grokking"]#", and found that weight decay helps it. Liu et al. "#span("cite", "liu2022omnigrok", cite(label("liu2022omnigrok")))#" extended it beyond algorithmic data and explained it through the weight norm: decay slowly brings an overly large norm down to a range in which the network generalizes."

#"How much decay is needed, and can there be too much? Our earlier study answered this for Adam with "#emph[#"coupled"]#" decay, a penalty that is added to the gradient and hence rescaled by the adaptive step size. The intended optimizer was AdamW, whose "#emph[#"decoupled"]#" decay shrinks the weights directly "#span("cite", "loshchilov2019adamw", cite(label("loshchilov2019adamw")))#". The optimizer has since been corrected. We map the window again, compare the two rules on the same initial weights and data splits, and state which of the earlier conclusions survive."

#heading(level: 1)[#"Method"]

#""#strong[#"Task and model."]#" The task is "/*<*/$\u{61}\u{2b}\u{62}op("mod", limits: #false)upright("23")$/*>*/#". Each seed draws a split of the 529 pairs into 317 training and 212 test pairs, and normal initial weights of variance 1/fan-in. The input "/*<*/$\u{78}$/*>*/#" concatenates the one-hot operands, and the logits are "/*<*/$\u{28}\u{78}attach(\u{57}, b: upright("1"))attach(\u{29}, t: upright("2"))attach(\u{57}, b: upright("2"))$/*>*/#", with 64 squared hidden units and no biases. We minimize the mean cross-entropy "/*<*/$\u{4c}$/*>*/#" for 1,500 full-batch steps, with learning rate "/*<*/$\u{3b7}\u{3d}upright("0.01")$/*>*/#", "/*<*/$attach(\u{3b2}, b: upright("1"))\u{3d}upright("0.9")$/*>*/#", "/*<*/$attach(\u{3b2}, b: upright("2"))\u{3d}upright("0.98")$/*>*/#" and "/*<*/$\u{3f5}\u{3d}attach(upright("10"), t: \u{2212}upright("8"))$/*>*/#"."

#""#strong[#"The two rules."]#" Let "/*<*/$\u{41}\u{28}\u{67}\u{29}\u{3d}hat(\u{6d})\u{2f}\u{28}sqrt(hat(\u{76}))\u{2b}\u{3f5}\u{29}$/*>*/#" be Adam’s normalized update for gradients "/*<*/$\u{67}$/*>*/#", and "/*<*/$\u{3bb}$/*>*/#" the decay. Then"

/*<*/$ upright("coupled: ")\u{77}\u{2190}\u{77}\u{2212}\u{3b7}\u{41}\u{28}\u{2207}\u{4c}\u{2b}\u{3bb}\u{77}\u{29}\u{2c}#h(2em)upright("AdamW: ")\u{77}\u{2190}\u{77}\u{2212}\u{3b7}\u{41}\u{28}\u{2207}\u{4c}\u{29}\u{2212}\u{3b7}\u{3bb}\u{77}\u{2e} $/*>*/

#keep[#""#strong[#"Design."]#" We made 40 new runs with AdamW, none of which failed: a pilot at "/*<*/$\u{3bb}\u{2208}\u{7b}upright("0.1")\u{2c}upright("3")\u{7d}$/*>*/#" on two seeds, and a sweep of twelve decays on three other seeds. The sweep deliberately reuses the seeds (10, 11, 12) of the earlier coupled sweep, whose 30 runs we show as recorded. At "/*<*/$\u{3bb}\u{3d}upright("0")$/*>*/#" the rules coincide, and the new runs reproduce the old ones: the largest difference in any logged metric is "#fact("script.t.zero_diff", "3.986e−12")#"."]

#""#strong[#"Analysis."]#" The registered outcome is final test accuracy. We preregistered four paired "/*<*/$\u{74}$/*>*/#"-tests, of "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" against "/*<*/$upright("0")$/*>*/#", "/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#", "/*<*/$upright("10")$/*>*/#" and "/*<*/$upright("30")$/*>*/#", with Holm’s correction "#span("cite", "holm1979", cite(label("holm1979")))#" at a family level of "/*<*/$\u{3b1}\u{3d}upright("0.05")$/*>*/#", which is why their confidence levels differ. The intervals are not clipped to the possible range. All else, including every comparison between the rules, is descriptive. As in the earlier study, a run "#emph[#"generalizes"]#" when it gets half of the test pairs right, and its "#emph[#"onset"]#" is the first logged step at which it does. Metrics are logged every 50 steps. The "#emph[#"window"]#" spans the decays of a sweep at which all seeds generalize, and the "#emph[#"weight norm"]#" is the Euclidean norm of all weights."

#heading(level: 1)[#"Results"]

#heading(level: 2, text(10pt)[#"The window moves up and narrows"])

#"With AdamW, every run from "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" to "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#" generalizes, and no other run does ("#"Figure 1"#"a, "#"Table 1"#"). This window spans less than two orders of magnitude, against five for coupled decay, and the two do not overlap. Even if it extended to the nearest failing decays, "/*<*/$\u{3bb}\u{3d}upright("0.03")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}upright("10")$/*>*/#", it would span less than three. The earlier study’s pilots (not shown) agree: coupled decay still generalized at "/*<*/$\u{3bb}\u{3d}upright("0.003")$/*>*/#", but stayed at chance for "/*<*/$\u{3bb}\u{2208}\u{7b}upright("0.3")\u{2c}upright("3")\u{2c}upright("10")\u{7d}$/*>*/#"."

#place(bottom + center, float: true, clearance: 1.8em)[#image("../figures/script-window.svg", width: 100%)#caption[#strong[#"Figure 1. "]#"The two rules have disjoint windows (shaded). (a) Accuracy after 1,500 steps. Markers are test accuracies of single runs; solid and dotted lines join mean test and training accuracies. (b) Onset, the first logged step with half of the test pairs right, for each run that reaches it. There are three seeds per decay, whose markers often overlap."]]

#keep[#"At "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#", all three seeds end with every test pair right, which no run of the coupled sweep did (its best ended at "#fact("script.t.c_best:.2f", "0.98")#"). The gain over zero decay is "#fact("p2.verdict.wd1_vs_wd0.mean:abs", "0.914")#" ("#fact("p2.verdict.wd1_vs_wd0.level", "97.5%")#" CI "#fact("p2.verdict.wd1_vs_wd0.low", "+0.801")#" to "#fact("p2.verdict.wd1_vs_wd0.high", "+1.03")#"; adjusted "/*<*/$\u{70}$/*>*/#" "#fact("p2.verdict.wd1_vs_wd0.p_adjusted", "<0.001")#"). The earlier recommendation, "/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/#", gave "#fact("script.t.c_1em5_test:.2f", "0.91")#" with coupled decay, but with AdamW it ends at the same test accuracy as zero decay in each seed. The gain of "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" over it is thus also "#fact("p2.verdict.wd1_vs_wd1e-5.mean:abs", "0.914")#" ("#fact("p2.verdict.wd1_vs_wd1e-5.level", "95.0%")#" CI "#fact("p2.verdict.wd1_vs_wd1e-5.low", "+0.836")#" to "#fact("p2.verdict.wd1_vs_wd1e-5.high", "+0.992")#"; adjusted "/*<*/$\u{70}$/*>*/#" "#fact("p2.verdict.wd1_vs_wd1e-5.p_adjusted", "<0.001")#")."]

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"The AdamW sweep after 1,500 steps, and the test accuracy of coupled decay where its sweep has the same "/*<*/$\u{3bb}$/*>*/#". Entries are means of three seeds, with ± one standard deviation for AdamW’s test accuracy. Chance is "/*<*/$upright("1")\u{2f}upright("23")$/*>*/#"."]]

#apart(below: 1.8em)[#align(center, table(columns: 6, align: (left, left, left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"Decay "/*<*/$\u{3bb}$/*>*/]], [#strong[#"Train accuracy"]], [#strong[#"Test accuracy"]], [#strong[#"Onset"]], [#strong[#"Weight norm"]], [#strong[#"Coupled: test"]], ), table.hline(stroke: 0.5pt), 
[/*<*/$upright("0")$/*>*/], [#fact("p2.mean.wd0.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd0:.2f", "0.09")#" ± "#fact("p2.sd.wd0:.2f", "0.03")], [#"none"], [#fact("p2.mean.wd0.weight_norm:.1f", "50.3")], [#fact("script.t.c_0_test:.2f", "0.09")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("5"))$/*>*/], [#fact("p2.mean.wd1e-5.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd1e-5:.2f", "0.09")#" ± "#fact("p2.sd.wd1e-5:.2f", "0.03")], [#"none"], [#fact("p2.mean.wd1e-5.weight_norm:.1f", "50.3")], [#fact("script.t.c_1em5_test:.2f", "0.91")], 
[/*<*/$attach(upright("10"), t: \u{2212}upright("3"))$/*>*/], [#fact("p2.mean.wd1e-3.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd1e-3:.2f", "0.09")#" ± "#fact("p2.sd.wd1e-3:.2f", "0.03")], [#"none"], [#fact("p2.mean.wd1e-3.weight_norm:.1f", "50.1")], [#fact("script.t.c_1em3_test:.2f", "0.82")], 
[/*<*/$upright("0.01")$/*>*/], [#fact("p2.mean.wd1e-2.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd1e-2:.2f", "0.13")#" ± "#fact("p2.sd.wd1e-2:.2f", "0.04")], [#"none"], [#fact("p2.mean.wd1e-2.weight_norm:.1f", "48.7")], [#fact("script.t.c_1em2_test:.2f", "0.04")], 
[/*<*/$upright("0.03")$/*>*/], [#fact("p2.mean.wd3e-2.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd3e-2:.2f", "0.24")#" ± "#fact("p2.sd.wd3e-2:.2f", "0.07")], [#"none"], [#fact("p2.mean.wd3e-2.weight_norm:.1f", "46.4")], [#fact("script.t.c_3em2_test:.2f", "0.04")], 
[/*<*/$upright("0.1")$/*>*/], [#fact("p2.mean.wd0.1.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd0.1:.2f", "0.65")#" ± "#fact("p2.sd.wd0.1:.2f", "0.08")], [#fact("script.t.w_0p1_on:.0f", "1133")], [#fact("p2.mean.wd0.1.weight_norm:.1f", "42.6")], [#"–"], 
[/*<*/$upright("0.3")$/*>*/], [#fact("p2.mean.wd0.3.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd0.3:.2f", "0.94")#" ± "#fact("p2.sd.wd0.3:.2f", "0.04")], [#fact("script.t.w_0p3_on:.0f", "500")], [#fact("p2.mean.wd0.3.weight_norm:.1f", "39.1")], [#"–"], 
[/*<*/$upright("1")$/*>*/], [#fact("p2.mean.wd1.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd1:.2f", "1.00")#" ± "#fact("p2.sd.wd1:.2f", "0.00")], [#fact("script.t.w_1_on:.0f", "217")], [#fact("p2.mean.wd1.weight_norm:.1f", "37.9")], [#"–"], 
[/*<*/$upright("3")$/*>*/], [#fact("p2.mean.wd3.train_accuracy:.2f", "1.00")], [#fact("p2.mean.wd3:.2f", "0.97")#" ± "#fact("p2.sd.wd3:.2f", "0.01")], [#fact("script.t.w_3_on:.0f", "150")], [#fact("p2.mean.wd3.weight_norm:.1f", "21.3")], [#"–"], 
[/*<*/$upright("5")$/*>*/], [#fact("p2.mean.wd5.train_accuracy:.2f", "0.98")], [#fact("p2.mean.wd5:.2f", "0.59")#" ± "#fact("p2.sd.wd5:.2f", "0.03")], [#fact("script.t.w_5_on:.0f", "217")], [#fact("p2.mean.wd5.weight_norm:.1f", "12.7")], [#"–"], 
[/*<*/$upright("10")$/*>*/], [#fact("p2.mean.wd10.train_accuracy:.2f", "0.20")], [#fact("p2.mean.wd10:.2f", "0.10")#" ± "#fact("p2.sd.wd10:.2f", "0.02")], [#"none"], [#fact("p2.mean.wd10.weight_norm:.1f", "2.7")], [#"–"], 
[/*<*/$upright("30")$/*>*/], [#fact("p2.mean.wd30.train_accuracy:.2f", "0.05")], [#fact("p2.mean.wd30:.2f", "0.03")#" ± "#fact("p2.sd.wd30:.2f", "0.01")], [#"none"], [#fact("p2.mean.wd30.weight_norm:.1f", "0.0")], [#"–"], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"Too much decay still prevents learning"])

#keep[#"At "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#" the network nearly fits the training set, but test accuracy levels off and ends at "#fact("p2.mean.wd5:.2f", "0.59")#". At "/*<*/$\u{3bb}\u{3d}upright("10")$/*>*/#", test accuracy rises briefly and falls again, and at "/*<*/$\u{3bb}\u{3d}upright("30")$/*>*/#" the weights vanish ("#"Figure 2"#", right). Test accuracy at "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" exceeds that at "/*<*/$\u{3bb}\u{3d}upright("10")$/*>*/#" by "#fact("p2.verdict.wd1_vs_wd10.mean:abs", "0.901")#" ("#fact("p2.verdict.wd1_vs_wd10.level", "98.3%")#" CI "#fact("p2.verdict.wd1_vs_wd10.low", "+0.826")#" to "#fact("p2.verdict.wd1_vs_wd10.high", "+0.976")#"), and that at "/*<*/$\u{3bb}\u{3d}upright("30")$/*>*/#" by "#fact("p2.verdict.wd1_vs_wd30.mean:abs", "0.965")#" ("#fact("p2.verdict.wd1_vs_wd30.level", "98.8%")#" CI "#fact("p2.verdict.wd1_vs_wd30.low", "+0.910")#" to "#fact("p2.verdict.wd1_vs_wd30.high", "+1.02")#"); both have adjusted "/*<*/$\u{70}$/*>*/#" "#fact("p2.verdict.wd1_vs_wd10.p_adjusted", "<0.001")#"."]

#heading(level: 2, text(10pt)[#"Generalization can come with a growing norm"])

#keep[#"The mean onset moves from step "#fact("script.t.w_0p1_on:.0f", "1133")#" at "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" to step "#fact("script.t.w_3_on:.0f", "150")#" at "/*<*/$\u{3bb}\u{3d}upright("3")$/*>*/#", and back to "#fact("script.t.w_5_on:.0f", "217")#" at "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#" ("#"Figure 1"#"b). At "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#", mean training accuracy is never below "#fact("p2.mean.wd1.train_accuracy.min:.2f", "0.99")#" from the first logged step, so a short delay remains."]

#keep[#"In every run of the coupled sweep that generalizes, the norm is falling at the onset. With AdamW, its direction depends on the decay ("#"Figure 2"#"). At "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" it grows between all logged steps in every seed. The growth during generalization is modest: from "#fact("script.t.w_1_norm100:.1f", "30.1")#" at step 100, where test accuracy is "#fact("script.n.acc100:.2f", "0.13")#", to "#fact("script.n.norm95:.1f", "32.6")#" when 95 of every 100 test pairs are first right (step "#fact("script.n.step95:.0f", "517")#" on average). At the onset, the norm is growing in "#fact("script.t.w_0p1_rising", "2")#" of three seeds at "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" and in all three at "/*<*/$\u{3bb}\u{3d}upright("0.3")$/*>*/#". For these two decays, however, it peaks around steps "#fact("script.n.peak_a:.0f", "1200")#" and "#fact("script.n.peak_b:.0f", "1100")#", and then falls while test accuracy keeps rising. At "/*<*/$\u{3bb}\u{3d}upright("3")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#", it is falling at the onset."]

#place(bottom + center, float: true, clearance: 1.8em)[#image("../figures/script-dynamics.svg", width: 100%)#caption[#strong[#"Figure 2. "]#"With weak coupled decay (left), test accuracy jumps while the weight norm falls. With AdamW (middle), the norm grows throughout at "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#"; at "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}upright("0.3")$/*>*/#" it first grows and then falls, and accuracy climbs in both phases. Strong AdamW decay (right) holds the norm down and limits accuracy. Each line is one seed, and colours give "/*<*/$\u{3bb}$/*>*/#" for a selection of the decays."]]

#heading(level: 1)[#"What is new and which conclusions changed"]

#"All AdamW runs are new, and the earlier runs enter none of our tests. The earlier measurements remain valid for coupled decay, but most of the conclusions do not transfer ("#"Table 2"#"). One could not be retested within our step budget: that a decay too weak for 1,500 steps (coupled, "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("10"))$/*>*/#") generalizes within 30,000."

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 2. "]#"The earlier conclusions, re-examined with AdamW."]]

#apart(below: 1.8em)[#keep[#align(center, table(columns: 3, align: (left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"Earlier conclusion (coupled)"]], [#strong[#"With AdamW"]], [#strong[#"Status"]], ), table.hline(stroke: 0.5pt), 
[#"There is a window of useful decay"], [#"Both edges exist"], [#"Holds"], 
[#"It spans "/*<*/$attach(upright("10"), t: \u{2212}upright("8"))\u{2264}\u{3bb}\u{2264}attach(upright("10"), t: \u{2212}upright("3"))$/*>*/], [#"It spans "/*<*/$upright("0.1")\u{2264}\u{3bb}\u{2264}upright("5")$/*>*/], [#"Changed"], 
[#"Use "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("5"))$/*>*/], [#"Use "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/], [#"Changed"], 
[#"Weights vanish at "/*<*/$\u{3bb}\u{3d}attach(upright("10"), t: \u{2212}upright("2"))$/*>*/], [#"Fit fails at "/*<*/$\u{3bb}\u{3d}upright("10")$/*>*/#"; they vanish at "/*<*/$\u{3bb}\u{3d}upright("30")$/*>*/], [#"Edge moved"], 
[#"More decay, earlier onset"], [#"Up to "/*<*/$\u{3bb}\u{3d}upright("3")$/*>*/], [#"Mostly holds"], 
[#"Generalization comes with a shrinking norm"], [#"Not at "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/], [#"Not general"], 
[#"Generalization is incomplete"], [#"Test accuracy "#fact("p2.mean.wd1:.2f", "1.00")#" at "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/], [#"Changed"], 
[#"Longer training moves the lower edge"], [#"Beyond our step budget"], [#"Not retested"], 
table.hline(stroke: 0.5pt), ))]]

#heading(level: 1)[#"Discussion"]

#"The update rules suggest explanations, which we did not test by intervention."

#""#strong[#"The lower edge."]#" After memorization the loss gradient becomes tiny, so Adam rescales even a tiny coupled penalty into a sizeable step. AdamW has no such amplification. Over "/*<*/$\u{54}$/*>*/#" steps its decay alone multiplies a weight by about "/*<*/$attach(\u{65}, t: \u{2212}\u{3b7}\u{3bb}\u{54})$/*>*/#", which matters only once "/*<*/$\u{3bb}$/*>*/#" approaches "/*<*/$upright("1")\u{2f}\u{28}\u{3b7}\u{54}\u{29}\u{3d}upright("1")\u{2f}upright("15")$/*>*/#". This lies between the last decay that fails and the first that generalizes, and predicts that longer training moves the edge down."

#keep[#""#strong[#"The upper edge."]#" Adam’s normalized update typically has a magnitude of at most one, so decay balances it at "/*<*/$\u{7c}\u{77}\u{7c}\u{2248}upright("1")\u{2f}\u{3bb}$/*>*/#". For our 4,416 weights this limits the norm to about "/*<*/$sqrt(upright("4416"))\u{2f}\u{3bb}\u{2248}upright("66")\u{2f}\u{3bb}$/*>*/#". The final norms at "/*<*/$\u{3bb}\u{3d}upright("3")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}upright("5")$/*>*/#", "#fact("p2.mean.wd3.weight_norm:.1f", "21.3")#" and "#fact("p2.mean.wd5.weight_norm:.1f", "12.7")#", are just under this limit, which suggests that strong decay pins most weights to the same magnitude."]

#""#strong[#"The role of the norm."]#" A falling total norm, as in the account of Liu et al. "#span("cite", "liu2022omnigrok", cite(label("liu2022omnigrok")))#", describes our coupled runs but is not necessary for generalization here. Decay may still remove a memorizing component while a generalizing one grows, which the total norm would hide."

#heading(level: 1)[#"Limitations"]

#"We studied one modulus, width, training fraction, learning rate and initialization scale, and the window may move with any of them. The edges depend on the grid, on the threshold of one half (chosen after seeing the earlier study’s results) and on the step budget: runs at "/*<*/$\u{3bb}\u{3d}upright("0.1")$/*>*/#" and "/*<*/$\u{3bb}\u{3d}upright("0.3")$/*>*/#" were still improving at the end. Three seeds allow no check of normality and may understate the spread; at "/*<*/$\u{3bb}\u{3d}upright("3")$/*>*/#" the two pilot seeds averaged "#fact("p1.mean.wd3:.2f", "0.88")#", against "#fact("p2.mean.wd3:.2f", "0.97")#" in the sweep. We registered no test within the window, so "/*<*/$\u{3bb}\u{3d}upright("1")$/*>*/#" is the best value observed, not an established optimum. There is no separate validation set, and the sweep’s splits were already used in the earlier study. We had only bibliographic entries for the two grokking papers, so our summaries of them were not checked against their texts."

#place.flush()

#bibliography("refs.bib", title: "References", style: "ieee")

#heading(level: 1)[#"Appendix"]

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 3. "]#"All plans, from the study’s records. The supplement has each arm, try, test, amendment and script."]]

#apart(below: 1.8em)[#keep[#align(center, table(columns: 4, align: (left, left, left, left,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arms"]], [#strong[#"runs"]], [#strong[#"tests"]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot"], [#"wd0.1, wd3"], [#fact("p1.runs.done", "4")#" completed"], [#"–"], 
[#"2, confirmatory"], [#"12 arms"], [#fact("p2.runs.done", "36")#" completed"], [#"4 significant"], 
table.hline(stroke: 0.5pt), ))]]

#keep[#"An earlier study had asked: “"#"In grok.toml, a network memorizes modular addition long before it generalizes. How much weight decay does it need to generalize, and can there be too much? Use at most 50 runs, and write a paper of about four pages."#"” Its results were known when the plans of this study were made, which reuse "#fact("p1.study.0.runs", "0")#" of its runs. The code or the libraries differ from that study’s. No holdout was used: if all seeds share their evaluation data, the tests cannot detect overfitting to it."]

#heading(level: 2, text(10pt)[#"The program"])

#"The runs are configured by grok.toml."

#keep[#raw(block: true, lang: "txt", "python train.py --weight_decay {weight_decay} --train_fraction 0.6 --lr 0.01 --steps 1500 --seed {seed}")]

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
