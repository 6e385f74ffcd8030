import json,numpy as np
R=json.load(open('runs.json'))
def sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])
def c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])
def on(r,m='test_accuracy',t=.5):
    x,y=c(r,m); return int(x[y>=t][0]) if (y>=t).any() else None
def wd(a): return float(a.replace('wd','').replace('long',''))
A=sorted({(int(r['plan']),r['arm']) for r in R},key=lambda k:(wd(k[1]),k))
import matplotlib.pyplot as plt
plt.rcParams.update({'font.size':8,'axes.spines.top':False,'axes.spines.right':False})
f,(a,b)=plt.subplots(1,2,figsize=(6.4,2.6),gridspec_kw={'width_ratios':[1.45,1]})
f.subplots_adjust(.08,.17,.99,.91,.27)
X=lambda k:np.log10(wd(k)) if wd(k) else -11.5
K=[k for p,k in A if p==3]
a.axvspan(-8,-3,color='#e8f2e4')
for m,col,ls,l in [('train_accuracy','0.45','--','train'),('test_accuracy','#0072B2','-','test')]:
    y=[np.mean([c(r,m)[1][-1] for r in sel(3,k)]) for k in K]
    a.plot([X(k) for k in K[1:]],y[1:],ls,color=col,label=l);a.plot([-11.8,-11.2],[y[0]]*2,'-',color=col)
for p,k in A:
    for r in sel(p,k):
        st={3:dict(marker='o',color='#0072B2',ms=3),4:dict(marker='^',color='#D55E00',ms=4)}.get(p,dict(marker='o',mfc='none',color='0.4',ms=3.5))
        if p!=4: a.plot(X(k),c(r)[1][-1],ls='',**st)
        if on(r): b.plot(X(k),on(r),ls='',**st)
a.plot([],[],'o',mfc='none',color='0.4',ms=3.5,label='pilots')
a.axhline(1/23,color='0.6',lw=.6,ls=':');a.text(-6.3,.06,'chance',color='0.4')
for x,t in [(-10.2,'memorizes'),(-5.5,'generalizes'),(-.6,'collapses')]: a.text(x,1.06,t,ha='center')
a.set_xticks([-11.5,-10,-8,-6,-4,-2,0],['0']+['$10^{%d}$'%e for e in range(-10,1,2)]);a.set_ylim(0,1.15)
a.set_ylabel('Accuracy at step 1,500');a.legend(frameon=False,loc='center right',handlelength=1.4,borderaxespad=0);a.set_title('(a) Where it generalizes',loc='left')
G=[k for k in K if all(on(r) for r in sel(3,k))]
b.plot([X(k) for k in G],[np.mean([on(r) for r in sel(3,k)]) for k in G],color='#0072B2',label='1,500-step sweep')
b.plot([],[],'^',color='#D55E00',ms=4,label='30,000-step runs');b.legend(frameon=False)
b.axhline(1500,color='0.6',lw=.7,ls=':');b.text(-2.5,1650,'default budget',ha='right',color='0.4');b.set_yscale('log')
b.set_xticks(range(-10,-1,2),['$10^{%d}$'%e for e in range(-10,-1,2)]);b.set_ylabel('Steps to 50% test accuracy');b.set_title('(b) When it generalizes',loc='left')
for z in (a,b): z.set_xlabel('Weight decay $\\lambda$')
