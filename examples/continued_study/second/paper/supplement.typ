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

#place.flush()

#heading(level: 1)[#"Everything that was tried"]

#"This record is generated from the study’s records. Pilots and tries are exploratory: their results are untested, and subject to selection bias."

#apart(above: 1.8em, sticky: true)[#caption[#strong[#"Table 1. "]#"The arms of all plans, with the mean and standard deviation of test_accuracy over the runs that completed."]]

#apart(below: 1.8em)[#align(center, table(columns: 5, align: (left, left, left, right, right,), stroke: none, inset: (x: 5pt, y: 3.5pt), table.hline(stroke: 0.5pt), table.header([#strong[#"plan"]], [#strong[#"arm"]], [#strong[#"runs"]], [#strong[#"mean"]], [#strong[#"s.d."]], ), table.hline(stroke: 0.5pt), 
[#"1, pilot"], [#"wd0.1 "#emph[#"(weight_decay=0.1)"]], [#fact("p1.runs.wd0.1.done", "2")#" completed"], [#fact("p1.mean.wd0.1", "0.7335")], [#fact("p1.sd.wd0.1", "0.01")], 
[#"1, pilot"], [#"wd3 "#emph[#"(weight_decay=3.0)"]], [#fact("p1.runs.wd3.done", "2")#" completed"], [#fact("p1.mean.wd3", "0.8821")], [#fact("p1.sd.wd3", "0")], 
[#"2, confirmatory"], [#"wd0 "#emph[#"(weight_decay=0.0)"]], [#fact("p2.runs.wd0.done", "3")#" completed"], [#fact("p2.mean.wd0", "0.0865")], [#fact("p2.sd.wd0", "0.031")], 
[#"2, confirmatory"], [#"wd0.1 "#emph[#"(weight_decay=0.1)"]], [#fact("p2.runs.wd0.1.done", "3")#" completed"], [#fact("p2.mean.wd0.1", "0.6509")], [#fact("p2.sd.wd0.1", "0.082")], 
[#"2, confirmatory"], [#"wd0.3 "#emph[#"(weight_decay=0.3)"]], [#fact("p2.runs.wd0.3.done", "3")#" completed"], [#fact("p2.mean.wd0.3", "0.9403")], [#fact("p2.sd.wd0.3", "0.043")], 
[#"2, confirmatory"], [#"wd1 "#emph[#"(weight_decay=1.0)"]], [#fact("p2.runs.wd1.done", "3")#" completed"], [#fact("p2.mean.wd1", "1.0000")], [#fact("p2.sd.wd1", "0")], 
[#"2, confirmatory"], [#"wd10 "#emph[#"(weight_decay=10.0)"]], [#fact("p2.runs.wd10.done", "3")#" completed"], [#fact("p2.mean.wd10", "0.0991")], [#fact("p2.sd.wd10", "0.017")], 
[#"2, confirmatory"], [#"wd1e-2 "#emph[#"(weight_decay=0.01)"]], [#fact("p2.runs.wd1e-2.done", "3")#" completed"], [#fact("p2.mean.wd1e-2", "0.1258")], [#fact("p2.sd.wd1e-2", "0.041")], 
[#"2, confirmatory"], [#"wd1e-3 "#emph[#"(weight_decay=0.001)"]], [#fact("p2.runs.wd1e-3.done", "3")#" completed"], [#fact("p2.mean.wd1e-3", "0.0912")], [#fact("p2.sd.wd1e-3", "0.035")], 
[#"2, confirmatory"], [#"wd1e-5 "#emph[#"(weight_decay=1e-05)"]], [#fact("p2.runs.wd1e-5.done", "3")#" completed"], [#fact("p2.mean.wd1e-5", "0.0865")], [#fact("p2.sd.wd1e-5", "0.031")], 
[#"2, confirmatory"], [#"wd3 "#emph[#"(weight_decay=3.0)"]], [#fact("p2.runs.wd3.done", "3")#" completed"], [#fact("p2.mean.wd3", "0.9654")], [#fact("p2.sd.wd3", "0.014")], 
[#"2, confirmatory"], [#"wd30 "#emph[#"(weight_decay=30.0)"]], [#fact("p2.runs.wd30.done", "3")#" completed"], [#fact("p2.mean.wd30", "0.0346")], [#fact("p2.sd.wd30", "0.011")], 
[#"2, confirmatory"], [#"wd3e-2 "#emph[#"(weight_decay=0.03)"]], [#fact("p2.runs.wd3e-2.done", "3")#" completed"], [#fact("p2.mean.wd3e-2", "0.2406")], [#fact("p2.sd.wd3e-2", "0.074")], 
[#"2, confirmatory"], [#"wd5 "#emph[#"(weight_decay=5.0)"]], [#fact("p2.runs.wd5.done", "3")#" completed"], [#fact("p2.mean.wd5", "0.5896")], [#fact("p2.sd.wd5", "0.031")], 
table.hline(stroke: 0.5pt), ))]

#heading(level: 2, text(10pt)[#"Tests"])

#list(tight: false, [#keep[#"Plan 2 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p2.plan.alpha", "0.05")#"). "#"wd1"#" has a higher (better) "#"test_accuracy"#" than "#"wd0"#": mean difference "#fact("p2.verdict.wd1_vs_wd0.mean", "+0.914")#" ("#fact("p2.verdict.wd1_vs_wd0.level", "97.5%")#" CI "#fact("p2.verdict.wd1_vs_wd0.low", "+0.801")#" to "#fact("p2.verdict.wd1_vs_wd0.high", "+1.03")#"; "#fact("p2.verdict.wd1_vs_wd0.n", "3")#" paired seeds"#"; adjusted p "#fact("p2.verdict.wd1_vs_wd0.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 2 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p2.plan.alpha", "0.05")#"). "#"wd1"#" has a higher (better) "#"test_accuracy"#" than "#"wd1e-5"#": mean difference "#fact("p2.verdict.wd1_vs_wd1e-5.mean", "+0.914")#" ("#fact("p2.verdict.wd1_vs_wd1e-5.level", "95.0%")#" CI "#fact("p2.verdict.wd1_vs_wd1e-5.low", "+0.836")#" to "#fact("p2.verdict.wd1_vs_wd1e-5.high", "+0.992")#"; "#fact("p2.verdict.wd1_vs_wd1e-5.n", "3")#" paired seeds"#"; adjusted p "#fact("p2.verdict.wd1_vs_wd1e-5.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 2 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p2.plan.alpha", "0.05")#"). "#"wd1"#" has a higher (better) "#"test_accuracy"#" than "#"wd10"#": mean difference "#fact("p2.verdict.wd1_vs_wd10.mean", "+0.901")#" ("#fact("p2.verdict.wd1_vs_wd10.level", "98.3%")#" CI "#fact("p2.verdict.wd1_vs_wd10.low", "+0.826")#" to "#fact("p2.verdict.wd1_vs_wd10.high", "+0.976")#"; "#fact("p2.verdict.wd1_vs_wd10.n", "3")#" paired seeds"#"; adjusted p "#fact("p2.verdict.wd1_vs_wd10.p_adjusted", "<0.001")#")"#"."]],

[#keep[#"Plan 2 (paired "#emph[#"t"]#"-test "#"on fresh seeds"#", "/*<*/$\u{3b1}$/*>*/#" = "#fact("p2.plan.alpha", "0.05")#"). "#"wd1"#" has a higher (better) "#"test_accuracy"#" than "#"wd30"#": mean difference "#fact("p2.verdict.wd1_vs_wd30.mean", "+0.965")#" ("#fact("p2.verdict.wd1_vs_wd30.level", "98.8%")#" CI "#fact("p2.verdict.wd1_vs_wd30.low", "+0.910")#" to "#fact("p2.verdict.wd1_vs_wd30.high", "+1.02")#"; "#fact("p2.verdict.wd1_vs_wd30.n", "3")#" paired seeds"#"; adjusted p "#fact("p2.verdict.wd1_vs_wd30.p_adjusted", "<0.001")#")"#"."]],)

#heading(level: 2, text(10pt)[#"History"])

#list(tight: false, [#keep[#"In all, "#fact("p2.made", "40")#" runs of this study have ended."]],

[#"An earlier study had asked: “"#"In grok.toml, a network memorizes modular addition long before it generalizes. How much weight decay does it need to generalize, and can there be too much? Use at most 50 runs, and write a paper of about four pages."#"” Its results were known when the plans of this study were made, which reuse "#fact("p1.study.0.runs", "0")#" of its runs. The code or the libraries differ from that study’s. It found that "#"wd1e-5 has a higher (better) test_accuracy than wd0: mean difference +0.824 (98.7% CI +0.507 to +1.14; 3 paired seeds; adjusted p = 0.006)"#"; "#"wd1e-8 has a higher (better) test_accuracy than wd0: mean difference +0.789 (99.0% CI +0.486 to +1.09; 3 paired seeds; adjusted p = 0.006)"#"; "#"wd1e-5 has a higher (better) test_accuracy than wd3e-2: mean difference +0.869 (98.0% CI +0.585 to +1.15; 3 paired seeds; adjusted p = 0.006)"#"; "#"wd1e-5 has a higher (better) test_accuracy than wd1e-2: mean difference +0.869 (96.0% CI +0.665 to +1.07; 3 paired seeds; adjusted p = 0.006)"#"; "#"long1e-10 has a higher (better) test_accuracy than long0: mean difference +0.756 (95.0% CI +0.431 to +1.08; 3 paired seeds; adjusted p = 0.010)"#"."],

[#keep[#"No holdout was used: if all seeds share their evaluation data, the tests cannot detect overfitting to it."]],)

#heading(level: 2, text(10pt)[#"Script dynamics"])

#keep[#raw(block: true, lang: "python", "import json,numpy as np,matplotlib.pyplot as plt\nplt.rcParams.update({'font.size':8})\nN=[r for r in json.load(open('runs.json')) if r['plan']==2]\nO=[r for r in json.load(open('past/runs.json')) if r['plan']==3]\nf,A=plt.subplots(2,3,figsize=(6.4,3.7),sharex=True,sharey='row')\nfor j,(R,t,S) in enumerate(((O,'Coupled decay',[(1e-8,'$10^{-8}$','#E69F00'),(1e-5,'$10^{-5}$','#D55E00'),(1e-2,'$10^{-2}$','#5a2a00')]),(N,'AdamW, up to $\\\\lambda=1$',[(0,'0','gray'),(.1,'0.1','#56B4E9'),(.3,'0.3','#009E73'),(1,'1','#0050A0')]),(N,'AdamW, above $\\\\lambda=1$',[(3,'3','#CC79A7'),(5,'5','#7B3294'),(10,'10','#999933'),(30,'30','k')]))):\n for w,l,c in S:\n  for k,r in enumerate([r for r in R if r['config']['weight_decay']==w]):\n   for i,m in enumerate(('test_accuracy','weight_norm')):A[i,j].plot(r['curves'][m]['x'],r['curves'][m]['y'],c=c,lw=.9,label=l if k==0 else None)\n A[0,j].set_title(t,fontsize=8,pad=18);A[0,j].legend(loc='lower center',bbox_to_anchor=(.5,.98),ncol=4,frameon=False,fontsize=7,handlelength=1,columnspacing=.8,handletextpad=.3);A[1,j].set_xlabel('Step')\nA[0,0].set_ylabel('Test accuracy');A[1,0].set_ylabel('Weight norm')")]

#heading(level: 2, text(10pt)[#"Script n"])

#keep[#raw(block: true, lang: "python", "import json,numpy as np\nN=[r for r in json.load(open('runs.json')) if r['plan']==2]\nY=lambda r,m:np.array(r['curves'][m]['y'])\nS=[r for r in N if r['arm']=='wd1'];I=[int(np.argmax(Y(r,'test_accuracy')>=.95)) for r in S]\no={'step95':np.mean([50*(i+1) for i in I]),'norm95':np.mean([Y(r,'weight_norm')[i] for r,i in zip(S,I)]),'acc100':np.mean([Y(r,'test_accuracy')[1] for r in S]),'mindiff':min(np.diff(Y(r,'weight_norm')).min() for r in S)}\nfor a,k in(('wd0.1','a'),('wd0.3','b')):o['peak_'+k]=np.mean([50*(1+Y(r,'weight_norm').argmax()) for r in N if r['arm']==a])\nprint(json.dumps({k:float(v) for k,v in o.items()}))")]

#heading(level: 2, text(10pt)[#"Script t"])

#raw(block: true, lang: "python", "import json,numpy as np\nN=[r for r in json.load(open('runs.json')) if r['plan']==2]\nP=json.load(open('past/runs.json'));O=[r for r in P if r['plan']==3]\no={}\nY=lambda r,m:np.array(r['curves'][m]['y'])\nfor p,R in(('w',N),('c',O)):\n for a in sorted({r['arm'] for r in R}):\n  S=[r for r in R if r['arm']==a];k=p+'_'+a[2:].replace('-','m').replace('.','p')\n  t=[Y(r,'test_accuracy')[-1] for r in S]\n  if p=='c':\n   o[k+'_test']=np.mean(t);o[k+'_sd']=np.std(t,ddof=1);o[k+'_train']=np.mean([Y(r,'train_accuracy')[-1] for r in S]);o[k+'_norm']=np.mean([Y(r,'weight_norm')[-1] for r in S])\n  if all(Y(r,'test_accuracy').max()>=.5 for r in S):\n   I=[int(np.argmax(Y(r,'test_accuracy')>=.5)) for r in S];o[k+'_on']=np.mean([50*(i+1) for i in I])\n   o[k+'_rising']=sum(int(Y(r,'weight_norm')[i]>Y(r,'weight_norm')[i-1]) for r,i in zip(S,I))\n   o[k+'_norm100']=np.mean([Y(r,'weight_norm')[1] for r in S]);o[k+'_normon']=np.mean([Y(r,'weight_norm')[i] for r,i in zip(S,I)])\no['zero_diff']=max(float(abs(Y(a,m)-Y(b,m)).max()) for a in N for b in O if a['arm']==b['arm']=='wd0' and a['seed']==b['seed'] for m in('test_accuracy','train_accuracy','weight_norm'))\no['c_best']=max(Y(r,'test_accuracy')[-1] for r in O)\nprint(json.dumps({k:v if isinstance(v,int) else float(v) for k,v in o.items()}))")

#heading(level: 2, text(10pt)[#"Script window"])

#raw(block: true, lang: "python", "import json,numpy as np,matplotlib.pyplot as plt\nplt.rcParams.update({'font.size':8})\nN=[r for r in json.load(open('runs.json')) if r['plan']==2]\nO=[r for r in json.load(open('past/runs.json')) if r['plan']==3]\nY=lambda r,m:np.array(r['curves'][m]['y']);W=lambda r:r['config']['weight_decay']\nf,A=plt.subplots(2,1,figsize=(6.4,3.9),sharex=True,height_ratios=[3,2]);Z=4e-12\nfor R,c,l,mk,win in((O,'#D55E00','Coupled decay (earlier runs)','s',(1e-8,1e-3)),(N,'#0072B2','AdamW (new runs)','o',(.1,5))):\n L=sorted({W(r) for r in R if W(r)>0})\n M=lambda m:[np.mean([Y(r,m)[-1] for r in R if W(r)==w]) for w in L]\n A[0].plot(L,M('test_accuracy'),c=c,label=l);A[0].plot(L,M('train_accuracy'),c=c,ls=':',lw=1)\n A[0].plot([W(r) or Z for r in R],[Y(r,'test_accuracy')[-1] for r in R],mk,c=c,ms=3.5 if mk=='s' else 2.8)\n G=[(W(r),50*(1+np.argmax(Y(r,'test_accuracy')>=.5))) for r in R if Y(r,'test_accuracy').max()>=.5]\n A[1].plot(*zip(*G),mk,c=c,ms=3);K=sorted({g[0] for g in G});A[1].plot(K,[np.mean([g[1] for g in G if g[0]==k]) for k in K],c=c)\n for a in A:a.axvspan(*win,color=c,alpha=.1,lw=0)\nA[0].plot([],[],':',c='k',lw=1,label='Train accuracy');A[0].axhline(1/23,c='gray',lw=.7,ls='--',label='Chance')\nA[0].set(xscale='log',ylabel='Final test accuracy',ylim=(0,1.05));A[1].set(ylabel='Onset (step)',xlabel='Weight decay $\\\\lambda$',ylim=(0,1500),xlim=(1.5e-12,70))\nE=range(-10,2);A[1].set_xticks([Z]+[10.**e for e in E],['0']+['$10^{%d}$'%e for e in E]);A[1].minorticks_off()\nfor a,t in zip(A,'ab'):a.text(.008,.82,'(%s)'%t,transform=a.transAxes,weight='bold')\nf.legend(loc='outside upper center',ncol=4,frameon=False,fontsize=8)")

#place[#context [#metadata(query(<span>).map(m => (m.value, m.location().position())))<spans>]]
