#let mark(..what) = box(width: 0pt)[#metadata(what.pos())<span>]
#let long(kind, id, body) = mark(kind, id, "start") + body + mark(kind, id, "end")
#let span(kind, id, body) = box(long(kind, id, body))
#set document(title: "Supplement", date: none)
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


#align(center)[#set par(justify: false);#text(16pt, weight: "bold")[#"Supplement"]]

#heading(level: 1)[#"Everything that was tried"]

#"This record is generated from the study’s records. Pilots and tries are exploratory: their results are untested, and subject to selection bias."

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"The arms of all plans, with the mean and standard deviation of test_accuracy over the runs that completed."]]

#apart(below: 1.8em)[#align(center, table(columns: 5, align: (left, left, left, right, right,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arm"]], [#strong[#"runs"]], [#strong[#"mean"]], [#strong[#"s.d."]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot"], [#"wd0.03 "#emph[#"(weight_decay=0.03)"]], [#fact("p1.runs.wd0.03.done", "2")#" completed"], [#fact("p1.mean.wd0.03", "0.0425")], [#fact("p1.sd.wd0.03", "0.013")], 
[#"1, pilot"], [#"wd0.3 "#emph[#"(weight_decay=0.3)"]], [#fact("p1.runs.wd0.3.done", "2")#" completed"], [#fact("p1.mean.wd0.3", "0.0448")], [#fact("p1.sd.wd0.3", "0.01")], 
[#"1, pilot"], [#"wd10 "#emph[#"(weight_decay=10.0)"]], [#fact("p1.runs.wd10.done", "2")#" completed"], [#fact("p1.mean.wd10", "0.0472")], [#fact("p1.sd.wd10", "0")], 
[#"1, pilot"], [#"wd3 "#emph[#"(weight_decay=3.0)"]], [#fact("p1.runs.wd3.done", "2")#" completed"], [#fact("p1.mean.wd3", "0.0472")], [#fact("p1.sd.wd3", "0.0067")], 
[#"2, pilot"], [#"wd1e-5 "#emph[#"(weight_decay=1e-05)"]], [#fact("p2.runs.wd1e-5.done", "2")#" completed"], [#fact("p2.mean.wd1e-5", "0.8726")], [#fact("p2.sd.wd1e-5", "0.033")], 
[#"2, pilot"], [#"wd3e-3 "#emph[#"(weight_decay=0.003)"]], [#fact("p2.runs.wd3e-3.done", "2")#" completed"], [#fact("p2.mean.wd3e-3", "0.6792")], [#fact("p2.sd.wd3e-3", "0.23")], 
[#"2, pilot"], [#"wd3e-4 "#emph[#"(weight_decay=0.0003)"]], [#fact("p2.runs.wd3e-4.done", "2")#" completed"], [#fact("p2.mean.wd3e-4", "0.8019")], [#fact("p2.sd.wd3e-4", "0.02")], 
[#"3, confirmatory"], [#"wd0 "#emph[#"(weight_decay=0.0)"]], [#fact("p3.runs.wd0.done", "3")#" completed"], [#fact("p3.mean.wd0", "0.0865")], [#fact("p3.sd.wd0", "0.031")], 
[#"3, confirmatory"], [#"wd1e-10 "#emph[#"(weight_decay=1e-10)"]], [#fact("p3.runs.wd1e-10.done", "3")#" completed"], [#fact("p3.mean.wd1e-10", "0.0881")], [#fact("p3.sd.wd1e-10", "0.029")], 
[#"3, confirmatory"], [#"wd1e-2 "#emph[#"(weight_decay=0.01)"]], [#fact("p3.runs.wd1e-2.done", "3")#" completed"], [#fact("p3.mean.wd1e-2", "0.0409")], [#fact("p3.sd.wd1e-2", "0.0072")], 
[#"3, confirmatory"], [#"wd1e-3 "#emph[#"(weight_decay=0.001)"]], [#fact("p3.runs.wd1e-3.done", "3")#" completed"], [#fact("p3.mean.wd1e-3", "0.8176")], [#fact("p3.sd.wd1e-3", "0.096")], 
[#"3, confirmatory"], [#"wd1e-4 "#emph[#"(weight_decay=0.0001)"]], [#fact("p3.runs.wd1e-4.done", "3")#" completed"], [#fact("p3.mean.wd1e-4", "0.8821")], [#fact("p3.sd.wd1e-4", "0.063")], 
[#"3, confirmatory"], [#"wd1e-5 "#emph[#"(weight_decay=1e-05)"]], [#fact("p3.runs.wd1e-5.done", "3")#" completed"], [#fact("p3.mean.wd1e-5", "0.9104")], [#fact("p3.sd.wd1e-5", "0.066")], 
[#"3, confirmatory"], [#"wd1e-7 "#emph[#"(weight_decay=1e-07)"]], [#fact("p3.runs.wd1e-7.done", "3")#" completed"], [#fact("p3.mean.wd1e-7", "0.9450")], [#fact("p3.sd.wd1e-7", "0.033")], 
[#"3, confirmatory"], [#"wd1e-8 "#emph[#"(weight_decay=1e-08)"]], [#fact("p3.runs.wd1e-8.done", "3")#" completed"], [#fact("p3.mean.wd1e-8", "0.8758")], [#fact("p3.sd.wd1e-8", "0.064")], 
[#"3, confirmatory"], [#"wd1e-9 "#emph[#"(weight_decay=1e-09)"]], [#fact("p3.runs.wd1e-9.done", "3")#" completed"], [#fact("p3.mean.wd1e-9", "0.1116")], [#fact("p3.sd.wd1e-9", "0.031")], 
[#"3, confirmatory"], [#"wd3e-2 "#emph[#"(weight_decay=0.03)"]], [#fact("p3.runs.wd3e-2.done", "3")#" completed"], [#fact("p3.mean.wd3e-2", "0.0409")], [#fact("p3.sd.wd3e-2", "0.018")], 
[#"4, follow-up"], [#"long0 "#emph[#"(steps=30000, weight_decay=0.0)"]], [#fact("p4.runs.long0.done", "3")#" completed"], [#fact("p4.mean.long0", "0.0975")], [#fact("p4.sd.long0", "0.044")], 
[#"4, follow-up"], [#"long1e-10 "#emph[#"(steps=30000, weight_decay=1e-10)"]], [#fact("p4.runs.long1e-10.done", "3")#" completed"], [#fact("p4.mean.long1e-10", "0.8538")], [#fact("p4.sd.long1e-10", "0.17")], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"Tests"])

#list(tight: false, [#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.04")#"). "#"wd1e-5"#" has a higher (better) "#"test_accuracy"#" than "#"wd0"#": mean difference "#fact("p3.verdict.wd1e-5_vs_wd0.mean", "+0.824")#" ("#fact("p3.verdict.wd1e-5_vs_wd0.level", "98.7%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd0.low", "+0.507")#" to "#fact("p3.verdict.wd1e-5_vs_wd0.high", "+1.14")#"; "#fact("p3.verdict.wd1e-5_vs_wd0.n", "3")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.wd1e-5_vs_wd0.p_adjusted", "0.006")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.04")#"). "#"wd1e-8"#" has a higher (better) "#"test_accuracy"#" than "#"wd0"#": mean difference "#fact("p3.verdict.wd1e-8_vs_wd0.mean", "+0.789")#" ("#fact("p3.verdict.wd1e-8_vs_wd0.level", "99.0%")#" CI "#fact("p3.verdict.wd1e-8_vs_wd0.low", "+0.486")#" to "#fact("p3.verdict.wd1e-8_vs_wd0.high", "+1.09")#"; "#fact("p3.verdict.wd1e-8_vs_wd0.n", "3")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.wd1e-8_vs_wd0.p_adjusted", "0.006")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.04")#"). "#"wd1e-5"#" has a higher (better) "#"test_accuracy"#" than "#"wd3e-2"#": mean difference "#fact("p3.verdict.wd1e-5_vs_wd3e-2.mean", "+0.869")#" ("#fact("p3.verdict.wd1e-5_vs_wd3e-2.level", "98.0%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd3e-2.low", "+0.585")#" to "#fact("p3.verdict.wd1e-5_vs_wd3e-2.high", "+1.15")#"; "#fact("p3.verdict.wd1e-5_vs_wd3e-2.n", "3")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.wd1e-5_vs_wd3e-2.p_adjusted", "0.006")#")"#"."]],

[#keep[#"Plan 3 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p3.plan.alpha", "0.04")#"). "#"wd1e-5"#" has a higher (better) "#"test_accuracy"#" than "#"wd1e-2"#": mean difference "#fact("p3.verdict.wd1e-5_vs_wd1e-2.mean", "+0.869")#" ("#fact("p3.verdict.wd1e-5_vs_wd1e-2.level", "96.0%")#" CI "#fact("p3.verdict.wd1e-5_vs_wd1e-2.low", "+0.665")#" to "#fact("p3.verdict.wd1e-5_vs_wd1e-2.high", "+1.07")#"; "#fact("p3.verdict.wd1e-5_vs_wd1e-2.n", "3")#" paired seeds"#"; adjusted p = "#fact("p3.verdict.wd1e-5_vs_wd1e-2.p_adjusted", "0.006")#")"#"."]],

[#keep[#"Plan 4 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p4.plan.alpha", "0.05")#"). "#"long1e-10"#" has a higher (better) "#"test_accuracy"#" than "#"long0"#": mean difference "#fact("p4.verdict.long1e-10_vs_long0.mean", "+0.756")#" ("#fact("p4.verdict.long1e-10_vs_long0.level", "95.0%")#" CI "#fact("p4.verdict.long1e-10_vs_long0.low", "+0.431")#" to "#fact("p4.verdict.long1e-10_vs_long0.high", "+1.08")#"; "#fact("p4.verdict.long1e-10_vs_long0.n", "3")#" paired seeds"#"; adjusted p = "#fact("p4.verdict.long1e-10_vs_long0.p_adjusted", "0.010")#")"#"."]],)

#heading(level: 2, text(10pt)[#"History"])

#list(tight: false, [#keep[#"In all, "#fact("p4.made", "50")#" runs of this study have ended."]],

[#keep[#"No holdout was used: if all seeds share their evaluation data, the tests cannot detect overfitting to it."]],

[#keep[#"The plan for "#"long0"#" and "#"long1e-10"#" was made when "#fact("p4.before.runs", "44")#" runs of this study had ended and their results were known."]],)

#heading(level: 2, text(10pt)[#"Script dynamics"])

#keep[#raw(block: true, lang: "python", "import json,numpy as np\nimport matplotlib.pyplot as plt\nplt.rcParams.update({'font.size':8,'axes.spines.top':False,'axes.spines.right':False})\nR=json.load(open('runs.json'))\ndef sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])\ndef c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])\nf,(a,b)=plt.subplots(1,2,figsize=(6.4,2.3))\nfor k,l,col in [('wd0', '0', 'k'), ('wd1e-9', '$10^{-9}$', '#999999'), ('wd1e-8', '$10^{-8}$', '#CC79A7'), ('wd1e-7', '$10^{-7}$', '#0072B2'), ('wd1e-5', '$10^{-5}$', '#009E73'), ('wd1e-3', '$10^{-3}$', '#E69F00'), ('wd1e-2', '$10^{-2}$', '#b2182b')]:\n    for i,r in enumerate(sel(3,k)):\n        a.plot(*c(r),color=col,lw=.9);b.plot(*c(r,'weight_norm'),color=col,lw=.9,label=None if i else l)\na.set_ylabel('Test accuracy');b.set_ylabel('Weight norm');a.set_ylim(0,1.02)\na.set_title('(a) Test accuracy',loc='left');b.set_title('(b) Weight norm',loc='left')\nfor z in (a,b): z.set_xlabel('Step');z.set_xticks([0, 500, 1000, 1500])\nL=b.legend(loc='center left',bbox_to_anchor=(1,.5),frameon=False,title='Decay $\\\\lambda$')\nfor l in L.get_lines(): l.set_linewidth(2)")]

#heading(level: 2, text(10pt)[#"Script long"])

#keep[#raw(block: true, lang: "python", "import json,numpy as np\nimport matplotlib.pyplot as plt\nplt.rcParams.update({'font.size':8,'axes.spines.top':False,'axes.spines.right':False})\nR=json.load(open('runs.json'))\ndef sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])\ndef c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])\nf,(a,b)=plt.subplots(1,2,figsize=(6.4,1.9))\nfor k,l,col in [('long0', '0', 'k'), ('long1e-10', '$10^{-10}$', '#D55E00')]:\n    for i,r in enumerate(sel(4,k)):\n        a.plot(*c(r),color=col,lw=.9);b.plot(*c(r,'weight_norm'),color=col,lw=.9,label=None if i else l)\na.set_ylabel('Test accuracy');b.set_ylabel('Weight norm');a.set_ylim(0,1.02)\na.set_title('(a) Test accuracy',loc='left');b.set_title('(b) Weight norm',loc='left')\nfor z in (a,b): z.set_xlabel('Step');z.set_xticks([0, 10000, 20000, 30000])\nL=b.legend(loc='center left',bbox_to_anchor=(1,.5),frameon=False,title='Decay $\\\\lambda$')\nfor l in L.get_lines(): l.set_linewidth(2)")]

#heading(level: 2, text(10pt)[#"Script t"])

#raw(block: true, lang: "python", "import json,numpy as np\nR=json.load(open('runs.json'))\ndef sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])\ndef c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])\ndef on(r,m='test_accuracy',t=.5):\n    x,y=c(r,m); return int(x[y>=t][0]) if (y>=t).any() else None\ndef wd(a): return float(a.replace('wd','').replace('long',''))\nA=sorted({(int(r['plan']),r['arm']) for r in R},key=lambda k:(wd(k[1]),k))\no={}\nfor p,a in A:\n    if p<3: continue\n    rs=sel(p,a);k=a.replace('-','m');t=[on(r) for r in rs];m=[on(r,'train_accuracy',1) for r in rs]\n    if all(m): o['mem_'+k]=max(m)\n    o['peak_'+k]=float(np.mean([c(r)[1].max() for r in rs]))\n    if all(t):\n        o['on_'+k]=float(np.mean(t));o['onmin_'+k]=min(t);o['onmax_'+k]=max(t)\na=['wd1e-7','wd1e-5','wd1e-4','wd1e-3']\no['slope']=round(-float(np.polyfit([np.log10(wd(k)) for k in a for r in sel(3,k)],[on(r) for k in a for r in sel(3,k)],1)[0]),3)\no['maxtrain_high']=max(float(c(r,'train_accuracy')[1].max()) for k in ['wd1e-2','wd3e-2'] for r in sel(3,k))\nprint(json.dumps(o))")

#heading(level: 2, text(10pt)[#"Script window"])

#raw(block: true, lang: "python", "import json,numpy as np\nR=json.load(open('runs.json'))\ndef sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])\ndef c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])\ndef on(r,m='test_accuracy',t=.5):\n    x,y=c(r,m); return int(x[y>=t][0]) if (y>=t).any() else None\ndef wd(a): return float(a.replace('wd','').replace('long',''))\nA=sorted({(int(r['plan']),r['arm']) for r in R},key=lambda k:(wd(k[1]),k))\nimport matplotlib.pyplot as plt\nplt.rcParams.update({'font.size':8,'axes.spines.top':False,'axes.spines.right':False})\nf,(a,b)=plt.subplots(1,2,figsize=(6.4,2.6),gridspec_kw={'width_ratios':[1.45,1]})\nf.subplots_adjust(.08,.17,.99,.91,.27)\nX=lambda k:np.log10(wd(k)) if wd(k) else -11.5\nK=[k for p,k in A if p==3]\na.axvspan(-8,-3,color='#e8f2e4')\nfor m,col,ls,l in [('train_accuracy','0.45','--','train'),('test_accuracy','#0072B2','-','test')]:\n    y=[np.mean([c(r,m)[1][-1] for r in sel(3,k)]) for k in K]\n    a.plot([X(k) for k in K[1:]],y[1:],ls,color=col,label=l);a.plot([-11.8,-11.2],[y[0]]*2,'-',color=col)\nfor p,k in A:\n    for r in sel(p,k):\n        st={3:dict(marker='o',color='#0072B2',ms=3),4:dict(marker='^',color='#D55E00',ms=4)}.get(p,dict(marker='o',mfc='none',color='0.4',ms=3.5))\n        if p!=4: a.plot(X(k),c(r)[1][-1],ls='',**st)\n        if on(r): b.plot(X(k),on(r),ls='',**st)\na.plot([],[],'o',mfc='none',color='0.4',ms=3.5,label='pilots')\na.axhline(1/23,color='0.6',lw=.6,ls=':');a.text(-6.3,.06,'chance',color='0.4')\nfor x,t in [(-10.2,'memorizes'),(-5.5,'generalizes'),(-.6,'collapses')]: a.text(x,1.06,t,ha='center')\na.set_xticks([-11.5,-10,-8,-6,-4,-2,0],['0']+['$10^{%d}$'%e for e in range(-10,1,2)]);a.set_ylim(0,1.15)\na.set_ylabel('Accuracy at step 1,500');a.legend(frameon=False,loc='center right',handlelength=1.4,borderaxespad=0);a.set_title('(a) Where it generalizes',loc='left')\nG=[k for k in K if all(on(r) for r in sel(3,k))]\nb.plot([X(k) for k in G],[np.mean([on(r) for r in sel(3,k)]) for k in G],color='#0072B2',label='1,500-step sweep')\nb.plot([],[],'^',color='#D55E00',ms=4,label='30,000-step runs');b.legend(frameon=False)\nb.axhline(1500,color='0.6',lw=.7,ls=':');b.text(-2.5,1650,'default budget',ha='right',color='0.4');b.set_yscale('log')\nb.set_xticks(range(-10,-1,2),['$10^{%d}$'%e for e in range(-10,-1,2)]);b.set_ylabel('Steps to 50% test accuracy');b.set_title('(b) When it generalizes',loc='left')\nfor z in (a,b): z.set_xlabel('Weight decay $\\\\lambda$')")

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
